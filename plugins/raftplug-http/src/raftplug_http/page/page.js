// The cluster's status page. It gets the status of all nodes from /status, keys from /keys, and changes from /watch.

const $ = (selector) => document.querySelector(selector);
const number = new Intl.NumberFormat("en-US").format;
const PAGE = 100; // How many keys are shown at first, and added by each "Show more".
const WINDOWS_S = [30, 120]; // The shortest and the longest time span that the plots show.
const GROUPS = 10; // How many groups are shown at first.
const HEADLINES = { no_quorum: "Waiting for quorum", no_leader: "Electing a leader" }; // By the obstacle's code.
const SILENCE_MS = 4000; // The page is out of date after this long without a sample. A slow poll takes about 2 s.
const REMEMBERED = 200; // More samples than the server repeats on a new connection.
const REDRAW_MS = 200; // How long changes of keys are collected before they are shown.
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

async function ask(path, options = {}) {
  const token = sessionStorage.getItem("token");
  const headers = { ...options.headers, ...(token && { Authorization: `Bearer ${token}` }) };
  const answer = await fetch(path, { ...options, headers });
  if (answer.status === 401) {
    if (token !== sessionStorage.getItem("token")) return ask(path, options); // A new token was entered meanwhile.
    write($("#refused"), token ? "Invalid token. Try again." : "");
    $("#access").hidden = false;
    await new Promise((resolve) => $("#access").addEventListener("submit", resolve, { once: true }));
    return ask(path, options);
  }
  if (answer.ok) return answer;
  const { message } = await answer.json().catch(() => ({ message: answer.statusText }));
  throw Object.assign(new Error(message), { status: answer.status });
}

$("#access").addEventListener("submit", (event) => {
  event.preventDefault();
  const bytes = new TextEncoder().encode($("#token").value.trim()); // fetch throws on characters beyond Latin-1.
  sessionStorage.setItem("token", String.fromCharCode(...bytes));
  $("#access").hidden = true;
});

/** Call `take` with the data of each server-sent event, until the stream ends. */
async function listen(path, signal, take) {
  const answer = await ask(path, { headers: { Accept: "text/event-stream" }, signal });
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      if (event.startsWith("event: error")) return;
      const data = event.split("\n").find((line) => line.startsWith("data: "));
      if (data) take(JSON.parse(data.slice(6)));
    }
  }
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
  const highest = Math.max(...points.map(([, value]) => value ?? 0));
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

function showSummary(now) {
  const { needed, reachable } = now.quorum;
  const { obstacle } = now;
  const spare = now.survives;
  const more = spare > 0 ? `survives ${spare} more failure${spare > 1 ? "s" : ""}` : "survives no more failures";
  write($("#group"), now.cluster ? `${now.cluster} · ${now.group}` : now.group);
  write($("#headline"), headline(now));
  const term = `term ${number(now.term ?? 0)}`;
  const up = reachable === null || now.nodes.length < needed ? [] : [`${reachable} of ${now.nodes.length} nodes up`];
  write($("#quorum"), [term, ...up, obstacle?.text ?? (up.length ? more : "only this node's view")].join(" · "));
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
  clearTimeout(watchdog);
  watchdog = setTimeout(reconnect, SILENCE_MS);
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
    connected(true);
  });
}

function connected(is) {
  document.body.classList.toggle("stale", !is);
  const node = samples.at(-1)?.me.id;
  write($("#connection"), is ? `as ${node} sees it` : "no connection");
  showLive();
  $("#elsewhere").hidden = is || !others.length;
  if (is || !heardAt) return;
  cancelAnimationFrame(drawing);
  document.title = "Out of date · raftplug";
  write($("#headline"), "This page is out of date");
  write($("#quorum"), `${node} has sent nothing since ${heardAt.toLocaleTimeString()}. All figures are from then.`);
  $("#alarm").hidden = true;
  const link = ({ id, url }) => (url ? make("a", { href: url + queryOf(CHOSEN) }, `${id}`) : `${id}`);
  const nodes = others.map(({ id, url }) => ({ id, url }));
  fill($("#elsewhere"), nodes, (other, at) => make("span", {}, at ? ", " : "Try another node: ", link(other)));
}

// -- keys -------------------------------------------------------------------------------------------------------------

let [keys, limit, total, isPart, planned] = [new Map(), PAGE, 0, false, 0];
let hasChanges = false; // Whether changes have arrived since `showChanges` last began.

let liveText = "";

function showLive() {
  write($("#live"), document.body.classList.contains("stale") ? "not live" : liveText);
}

/** Fetch the first `limit` keys with a prefix, and the total number of matches, from this node's local state. */
async function list(prefix, limit, signal) {
  const parameters = new URLSearchParams({ prefix, limit, level: "stale", decode: "yes" });
  return (await ask(`/keys?${parameters}`, { signal })).json();
}

async function loadKeys(prefix, signal) {
  const found = await list(prefix, limit, signal);
  keys = new Map(found.keys.map(({ key, value, revision }) => [key, { value, revision }]));
  total = found.count;
  isPart = total > keys.size;
  showKeys();
  return found.revision;
}

function takeChange({ revision, set, deleted }) {
  const last = isPart ? [...keys.keys()].reduce((one, other) => (one > other ? one : other), "") : null;
  for (const key of deleted) keys.delete(key);
  for (const [key, value] of Object.entries(set)) {
    const isOpen = keys.get(key)?.row?.querySelector("details")?.open;
    if (last === null || key <= last) keys.set(key, { value, revision, isOpen, changed: true });
  }
  liveText = `live, revision ${number(revision)}`;
  showLive();
  hasChanges = true;
  planned ||= setTimeout(showChanges, REDRAW_MS);
}

/** Redraw the keys after changes. If only some of the keys are loaded, fetch the total count from the server. */
async function showChanges() {
  hasChanges = false;
  if (isPart && keys.size < limit) {
    planned = 0;
    return browse(); // Loaded keys were deleted, so keys that are not loaded take their place.
  }
  isPart ||= keys.size > 2 * limit;
  if (isPart) keys = new Map(sorted().slice(0, limit));
  const shown = keys;
  const count = isPart ? await list($("#prefix").value, 0).then((found) => found.count, () => total) : keys.size;
  planned = hasChanges ? setTimeout(showChanges, REDRAW_MS) : 0; // The count may predate those changes.
  if (keys !== shown) return; // The keys were reloaded meanwhile.
  total = count;
  showKeys();
}

const sorted = () => [...keys.entries()].sort(([one], [other]) => (one < other ? -1 : 1));

function showKeys() {
  const rows = sorted().slice(0, limit);
  $("#count").textContent = number(total);
  $("#more").hidden = total <= rows.length;
  $("#empty").hidden = total > 0;
  $("#empty").textContent = $("#prefix").value ? "No key has this prefix." : "There are no keys yet.";
  $("#keys").hidden = !total;
  place($("#keys tbody"), rows.map(([key, entry]) => (entry.row ??= keyRow(key, entry))));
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
let browsing = new AbortController();

async function follow(signal) {
  while (!signal.aborted) {
    const error = await listen(`/status${queryOf(CHOSEN)}`, signal, takeSample).catch((error) => error);
    if (signal.aborted) return;
    connected(false);
    if (error?.status) write($("#connection"), error.message);
    await pause(1000);
  }
}

async function browse() {
  browsing.abort();
  const { signal } = (browsing = new AbortController());
  const prefix = $("#prefix").value;
  while (!signal.aborted) {
    try {
      const revision = await loadKeys(prefix, signal);
      await listen(`/watch?${new URLSearchParams({ prefix, after: revision, decode: "yes" })}`, signal, takeChange);
    } catch (error) {
      $("#browser").hidden = error.status === 400; // The group has another state machine.
    }
    if (signal.aborted || $("#browser").hidden) return;
    liveText = "not live";
    showLive();
    await pause(1000);
  }
}

/** Give up on streams that have gone silent: a node that hangs, or whose host has vanished, does not close them. */
function reconnect() {
  if (!document.body.classList.contains("stale")) connected(false);
  run();
}

/** Restart the streams, or stop them while the page is hidden: a browser allows few connections to one server. */
function run() {
  running.abort();
  browsing.abort();
  if (document.hidden) return;
  running = new AbortController();
  follow(running.signal);
  if (CHOSEN) $("#browser").hidden = true; // /keys lists only the served group's keys.
  else browse();
}

$("#search").addEventListener("submit", (event) => event.preventDefault());
$("#prefix").addEventListener("input", () => {
  limit = PAGE;
  browse();
});
$("#more").addEventListener("click", () => {
  limit += PAGE;
  browse();
});
$("#all-groups").addEventListener("click", () => {
  groupLimit = Infinity;
  showGroups(samples.at(-1));
});
document.addEventListener("visibilitychange", run);
run();
