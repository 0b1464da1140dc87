"""The refusals of earlier releases' nodes."""


def lacks_staging(message: str, op: str) -> bool:
    """Whether a group refused `stage` itself, and not the write `op` in it."""
    return not message.startswith(f"{op}: ")
