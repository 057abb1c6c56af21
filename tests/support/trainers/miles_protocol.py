"""Stand-ins for the two classes into which miles has split its delta updater after commit 688cf82."""

MODULE = "miles.backends.training_utils.weight_update.protocols.delta"


class Protocol:
    """It takes the place of `UpdateWeightFromDiskDelta`."""

    def __init__(self):
        self.reloaded = []

    def begin_sync(self, *_):
        raise AssertionError("this gathers the model")

    send_bucket = after_base_weights = finalize = begin_sync

    def _reload_engines(self, weight_version):
        self.reloaded.append(weight_version)


class WeightUpdater:
    """It drives the protocol."""

    def __init__(self, protocol, iterator):
        self.protocol, self._hf_weight_iterator, self.weight_version = protocol, iterator, 6

    def buckets(self):
        return self._hf_weight_iterator.iter_hf_weights({}, materialize=True)

    def update_weights(self):
        if self.protocol.begin_sync(self.weight_version + 1, self.buckets):
            self.weight_version += 1
            for bucket in self.buckets():
                self.protocol.send_bucket(bucket)
            self.protocol.after_base_weights()
            self.protocol.finalize(self.weight_version)
