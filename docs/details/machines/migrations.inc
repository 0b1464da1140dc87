### Versions of a StateMachine

When you add a kind of transition to a state machine with `apply_at`, or change its snapshot format:

1. Increase the state machine's `version`.
2. Use the new feature only once `at.version` has reached that number.
3. Until then, keep the old digest and the old snapshot format, because a member with the old code may have to load your
   snapshots.

Give each snapshot format a number, and reject a snapshot whose number you do not know.

[`at.version`](#statemachineversion) never decreases. A new group starts at the lowest version among the nodes that
bootstrap it, even if a member has not started yet. A node whose state machine has a lower version than the group stops
with an error.
