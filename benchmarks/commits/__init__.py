"""What one commit costs: instructions, system calls, and their growth."""
