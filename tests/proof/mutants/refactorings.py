"""Mutants with which all replicas lose or change the same value, so that only the model in plain Python notices."""

from mutants.mutant import Mutant

MUTANTS = (
    Mutant(
        "refactoring: a property counts as the stored value of its name",
        "classes/evolution/losses.py",
        "LossCheck._is_abandoned",
        "name = name_of(place)",
        "name = name_of(place)\n        if self._is_computed(place):\n            return False",
        deployments="refactorings",
    ),
    Mutant(
        "refactoring: a keyword is sent by its position in the caller's code",
        "classes/calls.py",
        "request_of",
        "{CALL: [name, list(args), kwargs]}",
        "[name, *args, *(kwargs.get(each.name, each.default) for each in parameters[len(args) :])]",
        deployments="refactorings",
    ),
    Mutant(
        "refactoring: a start loads no keyed object after a record has changed its kind",
        "classes/keyed/edit_check.py",
        "EditCheck.needs_objects",
        "name in own_kinds and own_kinds[name] != kind",
        "False",
        deployments="refactorings",
    ),
)
