"""The caller's side of a replicated class.  ../calls.py has the requests that it sends.

proxies.py               objects with the methods of a user's class; read this first
keyed_proxies.py         a proxy for each key, and calls of several objects
proxy_methods.py         their methods, as callbacks for other libraries
proxy_requests.py        turns a call into a request, and sends it
first_writes.py          holds writes until the proxy's class is known to stand for its group's
workers.py               the outbox, from which workers take emitted messages
failed_timer_calls.py    lists, retries and discards failed timers
"""
