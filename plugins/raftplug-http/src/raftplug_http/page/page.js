// The cluster's status page. It gets the status of all nodes from the stream /status, and keys from /keys.
//
// A browser has only six connections to a server for all its windows, and a stream keeps one. So there is no second
// stream for the keys: they are fetched again when the status shows a new revision.

const $ = (selector) => document.querySelector(selector);
const number = new Intl.NumberFormat("en-US").format;
const PAGE = 100; // How many keys are shown at first, and added by each "Show more".
const WINDOWS_S = [30, 120]; // The shortest and the longest time span that the plots show.
const GROUPS = 10; // How many groups are shown at first.
const HEADLINES = { no_quorum: "Waiting for quorum", no_leader: "Electing a leader" }; // By the obstacle's code.
const CAUSES = {
  redis_unreachable: "Redis cannot be reached",
  redis_error: "Redis reports errors",
  download_no_room: "no room for a snapshot",
};
const SILENCE_MS = 4000; // How long the page waits for a sample, or a request for data. A slow poll takes about 2 s.
const REMEMBERED = 200; // More samples than the server repeats on a new connection.
const LONG = 120; // Longer values are collapsed.
const CHOSEN = new URLSearchParams(location.search).get("group"); // Null for the group that is served.
const queryOf = (group) => (group ? `?${new URLSearchParams({ group })}` : "");

function make(tag, attributes = {}, ...children) {
  const svg = ["svg", "path", "line"].includes(tag);
  const found = svg ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) found.setAttribute(name, value);
  found.append(...children);
  return found;
}

/** Split a text into DOM children, turning each part between backticks into a <code> element. */
function withCode(text) {
  return text.split("`").map((part, index) => (index % 2 ? make("code", {}, part) : part));
}

/** Set an element's text only if it differs, so that screen readers and text selections are not disturbed. */
function write(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** Make `rows` the children of `parent`. Rows that are already there keep their focus and expanded details. */
function place(parent, rows) {
  const kept = new Set(rows);
  for (const row of [...parent.children]) if (!kept.has(row)) row.remove();
  rows.forEach((row, at) => {
    if (parent.children[at] !== row) parent.insertBefore(row, parent.children[at] ?? null);
  });
}

/** Rebuild a list's children from `data`, unless the list already shows that data. */
function fill(list, data, item) {
  const text = JSON.stringify(data);
  if (list.dataset.shown === text) return;
  list.dataset.shown = text;
  list.replaceChildren(...data.map(item));
}

// -- requests ---------------------------------------------------------------------------------------------------------

/** Call `take` with each piece of a response's text. An error for a refused request has its `status`. */
async function receive(path, accept, signal, take) {
  let timer;
  const restartTimer = () => {
    clearTimeout(timer);
    timer = setTimeout(connect, SILENCE_MS); // A node that hangs, or a proxy that loses data, closes no connection.
  };
  const token = sessionStorage.getItem("token");
  const headers = { Accept: accept, ...(token && { Authorization: `Bearer ${token}` }) };
  try {
    restartTimer();
    const answer = await fetch(path, { headers, signal, cache: "no-store" });
    if (answer.status === 401) askForToken(token);
    if (!answer.ok) {
      const { message } = await answer.json().catch(() => ({}));
      throw Object.assign(new Error(message ?? `HTTP status ${answer.status}`), { status: answer.status });
    }
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    for (;;) {
      const { value, done } = await reader.read();
      signal.throwIfAborted();
      if (done) return;
      restartTimer();
      take(value);
    }
  } finally {
    clearTimeout(timer);
  }
}

function askForToken(refused) {
  stop();
  showFailure("This page needs a token", refused ? "The token is wrong, or has been revoked." : "", "no access");
  write($("#refused"), refused ? "Invalid token. Try again." : "");
  $("#access").hidden = false;
}

$("#access").addEventListener("submit", (event) => {
  event.preventDefault();
  const bytes = new TextEncoder().encode($("#token").value.trim()); // fetch throws on characters beyond Latin-1.
  sessionStorage.setItem("token", String.fromCharCode(...bytes));
  $("#access").hidden = true;
  start();
});

/** Call `take` with the data of each server-sent event, until the stream ends. */
function listen(path, signal, take) {
  let rest = "";
  return receive(path, "text/event-stream", signal, (text) => {
    const events = (rest + text).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      const data = event.split("\n").find((line) => line.startsWith("data: "));
      if (data) take(JSON.parse(data.slice(6)));
    }
  });
}

const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

// -- the cluster ------------------------------------------------------------------------------------------------------

const PLOTS = [
  { name: "Writes", unit: "per second", value: writes },
  { name: "Commit latency", unit: "ms", value: latency },
  { name: "Largest lag", unit: "entries", value: lag },
];
let samples = [];

/** Writes per second between two samples, measured on the node that had applied the most. Tick entries do not count. */
function writes(before, now) {
  const [first] = before.nodes
    .filter((old) => old.metrics && now.nodes.some(({ id, metrics }) => id === old.id && metrics?.ticks >= old.metrics.ticks))
    .sort((one, other) => other.applied - one.applied);
  if (!first) return null;
  const then = now.nodes.find((node) => node.id === first.id);
  const count = then.applied - first.applied - (then.metrics.ticks - first.metrics.ticks);
  return (Math.max(0, count) * 1000) / (now.at - before.at);
}

/** The leader's mean commit latency between two samples, in ms. */
function latency(before, now) {
  const [was, is] = [before, now].map((each) => each.nodes.find((node) => node.id === now.leader.id)?.metrics?.commit);
  if (!was || !is) return null;
  const count = is.counts.reduce((sum, each, place) => sum + each - was.counts[place], 0);
  return count > 0 ? (is.total_us - was.total_us) / count / 1000 : null;
}

function lag(before, now) {
  const lags = now.nodes.map((node) => node.lag).filter((each) => each !== null);
  return lags.length ? Math.max(...lags) : null;
}

function short(value) {
  return number(value >= 10 || Number.isInteger(value) ? Math.round(value) : Number(value.toPrecision(2)));
}

function showPlot(plot) {
  const end = samples.at(-1).at;
  const seconds = Math.max(WINDOWS_S[0], Math.round((end - samples[0].at) / 1000));
  const points = samples.slice(1).map((now, place) => [
    100 - (end - now.at) / 10 / seconds,
    plot.value(samples[place], now),
  ]);
  const highest = Math.max(0, ...points.map(([, value]) => value ?? 0));
  const y = (value) => 40 - (highest ? (value / highest) * 39 : 0);
  let [curve, area, run] = ["", "", []];
  for (const [x, value] of [...points, [0, null]]) {
    if (value !== null) {
      run.push(`${x.toFixed(2)} ${y(value).toFixed(2)}`);
    } else if (run.length) {
      curve += `M${run.join("L")}`;
      area += `M${run[0].split(" ")[0]} 40L${run.join("L")}L${run.at(-1).split(" ")[0]} 40Z`;
      run = [];
    }
  }
  const value = points.at(-1)?.[1] ?? null;
  plot.figure ??= $("#plots").appendChild(make("figure"));
  const text = value === null ? "–" : short(value);
  plot.figure.replaceChildren(
    make("figcaption", {}, plot.name),
    make("strong", {}, text, make("small", {}, ` ${plot.unit}`)),
    make(
      "svg",
      { viewBox: "0 0 100 40", preserveAspectRatio: "none", role: "img", "aria-label": `Highest: ${short(highest)}` },
      make("line", { class: "base", x1: 0, x2: 100, y1: 40, y2: 40 }),
      make("path", { class: "area", d: area }),
      make("path", { class: "curve", d: curve }),
    ),
    make("div", { class: "scale" }, make("span", {}, `${seconds} s`), make("span", {}, `highest ${short(highest)}`)),
  );
}

function headline({ is_unreachable: isUnreachable, obstacle, leader, group, group_count: count }) {
  if (isUnreachable) return "The cluster cannot be reached";
  if (obstacle) return HEADLINES[obstacle.code] ?? "Writes have stopped";
  return leader.id === "" ? "No leader is known" : `${leader.id} leads${count > 1 ? ` ${group}` : ""}`;
}

/** Put the problem codes in an obstacle's text into words. A node's id is followed by a colon, so it stays as it is. */
function inWords(text) {
  return text.replace(/\w+_\w+(?=[,)])/g, (code) => CAUSES[code] ?? code.replaceAll("_", " "));
}

function showSummary(now) {
  const { needed, reachable } = now.quorum;
  const { obstacle } = now;
  const spare = now.survives;
  const more = spare > 0 ? `survives ${spare} more failure${spare > 1 ? "s" : ""}` : "survives no more failures";
  write($("#group"), now.cluster ? `${now.cluster} · ${now.group}` : now.group);
  write($("#headline"), headline(now));
  const term = `term ${number(now.term ?? 0)}`;
  const up = reachable === null || now.nodes.length < needed ? [] : [`${reachable} of ${now.nodes.length} nodes up`];
  const outlook = obstacle ? inWords(obstacle.text) : up.length ? more : "only this node's view";
  write($("#quorum"), [term, ...up, outlook].join(" · "));
  const silent = now.nodes.filter((node) => !node.role);
  const alarms = silent.map(({ id, liveness }) => `${id} ${liveness === "dead" ? "is dead" : "does not answer"}`);
  const lost = now.groups.filter(({ available }) => available === false);
  const least = lost.length === now.groups.length && lost.length < now.group_count ? "at least " : "";
  if (lost.length === 1) alarms.push(`group ${lost[0].name} is unavailable`);
  if (lost.length > 1) alarms.push(`${least}${lost.length} groups are unavailable`);
  $("#alarm").hidden = !alarms.length;
  write($("#alarm"), alarms.join(" · "));
  document.title = [...alarms, $("#headline").textContent, "raftplug"].join(" · ");
}

function showProblems(now) {
  $("#problems").hidden = !now.problems.length;
  fill($("#problems ul"), now.problems, ({ node, group, text, remedy }) => {
    const where = group ? [", group ", make("a", { href: queryOf(group) }, group)] : [];
    const line = make("p", {}, `${node}`, ...where, `: ${text}`);
    return make("li", {}, line, ...(remedy ? [make("p", {}, ...withCode(remedy))] : []));
  });
}

const nodeRows = new Map();
function showNodes(now, before) {
  const figure = (value) => (value === null || value === undefined ? "–" : number(value));
  const rows = now.nodes.map((node) => {
    const old = before?.nodes.find((each) => each.id === node.id);
    const row = nodeRows.get(node.id) ?? $("#node").content.firstElementChild.cloneNode(true);
    nodeRows.set(node.id, row);
    row.className = node.role ?? "silent";
    const [name, ...cells] = row.children;
    const link = name.firstElementChild;
    write(link, `${node.id}`);
    if (node.url && node.id !== now.me.id) link.href = node.url + queryOf(CHOSEN);
    const texts = [
      node.role ?? (node.liveness === "dead" ? "no answer (dead)" : "no answer"),
      ...[node.term, node.commit, node.applied, node.lag].map(figure),
      disk(old?.metrics, node.metrics),
      sent(old?.metrics, node.metrics, now.at - (before?.at ?? 0)),
    ];
    cells.forEach((cell, at) => write(cell, texts[at]));
    return row;
  });
  place($("#nodes tbody"), rows);
}

function disk(was, is) {
  if (!was || !is) return "–";
  const count = is.disk.counts.reduce((sum, each, place) => sum + each - was.disk.counts[place], 0);
  return count > 0 ? `${short((is.disk.total_us - was.disk.total_us) / count / 1000)} ms` : "–";
}

function sent(was, is, ms) {
  if (!was || !is) return "–";
  const total = (metrics) => Object.values(metrics.peers).reduce((sum, [, bytes]) => sum + bytes, 0);
  return `${short(Math.max(0, total(is) - total(was)) / ms)} kB/s`;
}

/** Format a state machine version. For "sqlite", it is SQLite's version number plus two digits of plugin revision. */
function machineVersion(machine, version) {
  if (!/^(raftplug_)?sqlite\b/.test(machine) || !(version >= 1e8)) return `${version ?? "–"}`;
  const parts = [1e8, 1e5, 100].map((unit) => Math.floor(version / unit) % 1000);
  return `SQLite ${parts.join(".")}, revision ${version % 100}`;
}

let groupLimit = GROUPS;
function showGroups(now) {
  const shown = now.groups.slice(0, groupLimit);
  const count = number(now.group_count);
  write($("#groups h2 span"), shown.length < now.group_count ? `${shown.length} of ${count}, worst first` : "");
  $("#all-groups").hidden = shown.length === now.groups.length;
  // Keep only the displayed fields, so that other changes do not redraw the rows and take the focus from their links.
  const rows = shown.map((group) => {
    const { name, state, available, leader, up, voters, machine } = group;
    return { name, state, available, leader, up, voters, machine, version: machineVersion(machine, group.machine_version) };
  });
  fill($("#groups tbody"), rows, ({ name, state, available, leader, up, voters, machine, version }) =>
    make(
      "tr",
      available === false ? { class: "unavailable" } : {},
      make("th", { scope: "row" }, make("a", { href: queryOf(name), "aria-current": name === now.group }, name)),
      make("td", state === "degraded" ? { class: "bad" } : {}, state ?? "–"),
      make("td", {}, `${leader ?? "–"}`),
      make("td", {}, voters?.length ? `${up} of ${voters.length}` : "–"),
      make("td", { class: "wide" }, machine ?? "–"),
      make("td", { class: "wide number" }, version),
    ),
  );
}

function size(bytes) {
  return bytes >= 2 ** 30 ? `${short(bytes / 2 ** 30)} GiB` : `${short(bytes / 2 ** 20)} MiB`;
}

function showHosts(now) {
  const rows = now.nodes.map((node) => {
    const codes = (node.problem_details ?? []).map(({ code }) => code);
    const mark = (start) => (codes.some((code) => code.startsWith(start)) ? " bad" : "");
    const expires = Math.min(...(node.certificates ?? []).map((each) => each.expires));
    const date = Number.isFinite(expires) ? new Date(1000 * expires).toISOString().slice(0, 10) : "–";
    const addresses = new Set([node.address, node.url, ...(node.urls ?? [])].filter(Boolean));
    const cells = [
      ["", [...addresses].join(", ") || "–"],
      ["wide", node.version ?? "–"],
      ["wide number", machineVersion(now.machine, node.machine_version)],
      [`number${mark("disk_")}`, node.disk ? size(node.disk.free) : "–"],
      [`date${mark("certificate_")}`, date],
    ];
    return { id: node.id, isSilent: !node.role, cells };
  });
  fill($("#hosts tbody"), rows, ({ id, isSilent, cells }) =>
    make(
      "tr",
      isSilent ? { class: "silent" } : {},
      make("th", { scope: "row" }, `${id}`),
      ...cells.map(([kind, text]) => make("td", { class: kind }, text)),
    ),
  );
}

function showGauges({ gauges, gauge_count: count, gauge_errors: errors }) {
  $("#gauges").hidden = !count && !errors.length;
  write($("#gauges h2 span"), count > gauges.length ? `${gauges.length} of ${number(count)}` : "");
  fill($("#gauges ul"), errors, ({ group, text }) => make("li", {}, `${group}: ${text}`));
  fill($("#gauges tbody"), gauges, ({ group, name, value, labels, help }) =>
    make(
      "tr",
      {},
      make("td", {}, group),
      make("th", { scope: "row", title: help }, name),
      make("td", {}, Object.entries(labels).map((pair) => pair.join("=")).join(", ")),
      make("td", { class: "number" }, number(value)),
    ),
  );
}

let [drawing, watchdog, heardAt, seen] = [0, 0, null, []];
let others = []; // The other nodes, as of the last sample that listed them.

function takeSample(now) {
  if (CHOSEN && now.is_served) return location.replace("/"); // The served group's page also shows the keys.
  if (seen.includes(now.at)) return; // A new connection repeats the recent samples, which says nothing about now.
  seen = [...seen.slice(-REMEMBERED), now.at];
  heardAt = new Date();
  restartWatchdog();
  if (!now.is_unreachable) others = now.nodes.filter(({ id }) => id !== now.me.id);
  samples = [...samples.filter((each) => now.at - each.at <= 1000 * WINDOWS_S[1] && each.at < now.at), now];
  cancelAnimationFrame(drawing); // If several samples arrive together, draw only the last.
  drawing = requestAnimationFrame(() => {
    showSummary(now);
    showProblems(now);
    PLOTS.forEach(showPlot);
    showNodes(now, samples.at(-2));
    showGroups(now);
    showHosts(now);
    showGauges(now);
    showConnected(now);
    if (!isLoading && now.revision !== listed) loadKeys(listed);
  });
}

function restartWatchdog() {
  clearTimeout(watchdog);
  watchdog = setTimeout(showDisconnected, SILENCE_MS);
}

function showConnected(now) {
  document.body.classList.remove("stale", "blank");
  write($("#connection"), `as ${now.me.id} sees it`);
  $("#access").hidden = $("#elsewhere").hidden = true;
  showLive();
}

/** Replace the summary with the reason why the page gets no samples. */
function showFailure(headline, text, connection, title = headline) {
  clearTimeout(watchdog);
  cancelAnimationFrame(drawing);
  document.body.classList.add("stale");
  document.body.classList.toggle("blank", !heardAt);
  document.title = `${title} · raftplug`;
  write($("#headline"), headline);
  write($("#quorum"), text);
  write($("#connection"), connection);
  $("#alarm").hidden = $("#elsewhere").hidden = true;
  showLive();
}

/** Show that the node is silent, or has refused the request with `error`. */
function showDisconnected(error) {
  const reason = error?.status ? error.message : "no connection";
  if (error?.status === 404 && CHOSEN) return showFailure("No such group", reason, "");
  if (!heardAt) return showFailure("There is no status", reason, "");
  const since = `${samples.at(-1).me.id} has sent nothing since ${heardAt.toLocaleTimeString()}.`;
  showFailure("This page is out of date", `${since} All figures are from then.`, reason, "Out of date");
  $("#elsewhere").hidden = !others.length;
  const link = ({ id, url }) => (url ? make("a", { href: url + queryOf(CHOSEN) }, `${id}`) : `${id}`);
  const nodes = others.map(({ id, url }) => ({ id, url }));
  fill($("#elsewhere"), nodes, (other, at) => make("span", {}, at ? ", " : "Try another node: ", link(other)));
}

// -- keys -------------------------------------------------------------------------------------------------------------

let [keys, limit, isLoading] = [new Map(), PAGE, false];
let listed = 0; // The revision of `keys`, or 0 if they must be loaded anew.
let loading = new AbortController();

/** The keys are live if they are being refreshed, from a node that follows a working group. */
function showLive() {
  const now = samples.at(-1);
  const own = now?.nodes.find(({ id }) => id === now.me.id);
  const isCurrent = now && !now.obstacle && !own?.obstacle && !document.body.classList.contains("stale");
  write($("#live"), listed && isCurrent ? `live, revision ${number(listed)}` : "not live");
}

/** Fetch the first `limit` keys from this node's replica. Values that are unchanged since `after` are not fetched. */
async function loadKeys(after = 0) {
  if ($("#browser").hidden) return;
  loading.abort();
  const { signal } = (loading = new AbortController());
  const parameters = new URLSearchParams({ prefix: $("#prefix").value, limit, after, level: "stale", decode: "yes" });
  isLoading = true;
  try {
    let text = "";
    await receive(`/keys?${parameters}`, "application/json", signal, (piece) => (text += piece));
    const found = JSON.parse(text);
    // A deletion makes room for an old key, whose value the page has never had.
    const isMissing = ({ key, value, revision }) => value === undefined && keys.get(key)?.revision !== revision;
    if (found.keys.some(isMissing)) return loadKeys();
    showKeys(found);
    listed = found.revision;
  } catch (error) {
    if (signal.aborted) return;
    $("#browser").hidden = error.status === 400; // The group has another state machine.
    listed = 0;
  }
  isLoading = false;
  showLive();
}

/** Show a listing. The row of an unchanged key is kept, with its focus and its expanded value. */
function showKeys({ keys: found, count }) {
  const entry = ({ key, value, revision }) => {
    const old = keys.get(key);
    if (old?.revision === revision && (value ?? old.value) === old.value) return [key, old];
    const isOpen = old?.row.querySelector("details")?.open;
    const changed = listed > 0 && revision > listed;
    return [key, { value, revision, row: keyRow(key, { value, revision, isOpen, changed }) }];
  };
  keys = new Map(found.map(entry));
  write($("#count"), number(count));
  $("#more").hidden = count <= found.length;
  $("#empty").hidden = count > 0;
  write($("#empty"), $("#prefix").value ? "No key has this prefix." : "There are no keys yet.");
  $("#keys").hidden = !count;
  place($("#keys tbody"), [...keys.values()].map(({ row }) => row));
}

function keyRow(key, { value, revision, isOpen, changed }) {
  const isLong = value.length > LONG || value.includes("\n");
  const parts = () => [make("summary", {}, value.slice(0, LONG)), make("pre", {}, value)];
  return make(
    "tr",
    changed ? { class: "changed" } : {},
    make("th", { scope: "row" }, key),
    make("td", {}, isLong ? make("details", isOpen ? { open: "" } : {}, ...parts()) : value),
    make("td", { class: "number" }, number(revision)),
  );
}

// -- main loops -------------------------------------------------------------------------------------------------------

let running = new AbortController();

async function follow(signal) {
  while (!signal.aborted) {
    listed = 0;
    showLive();
    loadKeys(); // Before the stream, which may take the browser's last connection.
    let hasSamples = false;
    const error = await listen(`/status${queryOf(CHOSEN)}`, signal, (now) => {
      hasSamples = true;
      takeSample(now);
    }).catch((error) => error);
    if (signal.aborted) return;
    // Only the next attempt shows why a working stream has ended: a node also ends it when its token is revoked.
    if (!hasSamples) showDisconnected(error);
    await pause(1000);
  }
}

/** Give up the current requests, and begin new ones. */
function connect() {
  running.abort();
  running = new AbortController();
  follow(running.signal);
}

function start() {
  $("#browser").hidden = Boolean(CHOSEN); // /keys lists only the served group's keys.
  restartWatchdog();
  connect();
}

function stop() {
  clearTimeout(watchdog);
  running.abort();
  loading.abort();
}

/** A hidden page leaves its connection to other windows. */
function followIfVisible() {
  if (document.hidden) stop();
  else start();
}

$("#search").addEventListener("submit", (event) => event.preventDefault());
$("#prefix").addEventListener("input", () => {
  limit = PAGE;
  loadKeys();
});
$("#more").addEventListener("click", () => {
  limit += PAGE;
  loadKeys();
});
$("#all-groups").addEventListener("click", () => {
  groupLimit = Infinity;
  showGroups(samples.at(-1));
});
document.addEventListener("visibilitychange", followIfVisible);
followIfVisible();
