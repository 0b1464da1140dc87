"""What the scripts share.  Each of them puts benchmarks/ on its import path."""
