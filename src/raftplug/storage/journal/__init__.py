"""The journal: a transactional store of rows, in files.  Start with journal.py."""
