"""The caller's side of a replicated class.  ../calls.py describes the requests that it sends.

proxies.py               objects with the methods of a user's class; read this first
keyed_proxies.py         a proxy for each key, and transactions across several objects
searches.py              sends a search in an index, and waits while the index is being built
bulk.py                  runs many independent calls, with a bounded number in flight
proxy_methods.py         proxy methods, in a form that other libraries accept as callbacks
proxy_requests.py        turns a call into a request, and sends it
protocol_waits.py        waits until a group from an old release has reached the rules that a call needs
first_writes.py          holds writes until the proxy's class is known to match the group's class
workers.py               the outbox, from which workers take emitted messages
failed_timer_calls.py    lists, retries and discards failed timers
"""
