"""The refusals of earlier releases' nodes."""


def lacks_operation(message: str) -> bool:
    """Whether a group refused a transition because its version of the machine does not have it."""
    return "is wanted, with one of acquire, release," in message


def lacks_staging(message: str, op: str) -> bool:
    """Whether a group refused `stage` itself, and not the write `op` in it."""
    return not message.startswith(f"{op}: ")
