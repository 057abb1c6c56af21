"""Reports of a lossy path between whole daemons."""

from daemon.single import member_of
from support.timing import until

from patchswarm.daemon.node.net.data.congestion import LEAST_STRAY, Path


async def test_loss_that_one_host_sees_is_known_at_both_ends_of_the_path_and_nowhere_else(root, head):
    async with (
        member_of(head, root, "there", site="there") as there,
        member_of(head, root, "beside", site=head.config.node.site) as beside,
        member_of(head, root, "elsewhere", site="elsewhere") as elsewhere,
    ):
        await until(lambda: len(list(head.driver.swarm.connected())) == 3)
        head.driver.peers.uplink.tell(Path("there"))
        assert not head.driver.peers.uplink.is_lossy
        await until(lambda: there.driver.peers.uplink.is_lossy and beside.driver.peers.uplink.is_lossy)
        assert not elsewhere.driver.peers.uplink.is_lossy


async def test_a_stray_loss_counts_only_at_the_other_end_of_its_connection(root, head):
    async with (
        member_of(head, root, "one", site="there") as one,
        member_of(head, root, "two", site="there") as two,
    ):
        await until(lambda: len(list(head.driver.swarm.connected())) == 2)
        for _ in range(LEAST_STRAY):
            assert not one.driver.peers.uplink.is_lossy
            head.driver.peers.uplink.strayed(one.driver.node)
        await until(lambda: one.driver.peers.uplink.is_lossy)
        assert not two.driver.peers.uplink.is_lossy
