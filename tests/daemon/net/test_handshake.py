"""Doors: who cannot be reached is said, until somebody is."""

from daemon.single import head_of, member_of, until


async def test_a_node_that_reaches_nobody_names_whom_it_tried_and_why(root):
    async with head_of(root) as head:
        pass
    async with member_of(head, root) as member:
        await until(lambda: member.node.service.node().problems)
        (problem,) = member.node.service.node().problems
        assert problem.startswith(f"no other node can be reached: {head.config.node.listen}: ")
        assert "refused" in problem.lower()


async def test_a_node_that_is_in_touch_with_another_has_no_such_problem(root):
    async with head_of(root) as head, member_of(head, root) as member:
        await until(lambda: list(member.fleet.swarm.connected()))
        member.fleet.doors._unreached["elsewhere:1"] = "no answer"
        assert member.fleet.doors.problems() == []
