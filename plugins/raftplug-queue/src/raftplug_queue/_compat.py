"""The refusals of earlier releases' nodes."""


def lacks_lazy(error: Exception) -> bool:
    """Whether `reserve` was refused because a member runs release 0.2.0."""
    return "unknown field 'lazy'" in str(error)
