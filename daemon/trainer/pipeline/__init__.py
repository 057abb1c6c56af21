"""The stages of a publish. Each takes a value and returns one, and none imports `Publisher`.

    source -> planner -> Plan -> dispatcher -+---------------------+-> sender -> PublishResult
                                             +-> stager -> Staged -+

The checker judges the tensors before they are sent. Under torch.distributed, `distributed` runs the same stages inside
the ranks' collective phases.
"""
