"""Reads and corrects a group's objects and timers, without their class."""
