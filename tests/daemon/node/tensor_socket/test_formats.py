"""One call publishes a step in each format, and a version number is the same step in all of them."""

import asyncio
import contextlib
import pickle
from unittest import mock

import pytest
import transformers
from support.daemons.trainer_head import tensors_of
from support.trainers.hf_models import torch
from workloads.quantized_checkpoints import write_quantized

from patchswarm import BadTensorError, Client, LayoutChangedError, Publisher
from patchswarm.daemon.errors import BadInputError
from patchswarm.daemon.ipc.errors import (
    BadSourceError,
    NotPublisherError,
    PublishBusyError,
    StorageFailedError,
    VersionNotRisingError,
)
from patchswarm.daemon.ipc.formats import read_formats
from patchswarm.daemon.node.publish.formats import HeadFormats
from patchswarm.daemon.trainer.pipeline.sender import CheckpointSender
from patchswarm.daemon.trainer.retry import first_number
from patchswarm.daemon.trainer.saved import SavedCheckpoint
from patchswarm.protocol.wire.manifest import Format

pytestmark = pytest.mark.extended


class Run:
    """A model, quantized checkpoints of its first weights, and a head."""

    def __init__(self, head, root):
        self.client, self.root = Client(head.config.local.socket), root
        torch.manual_seed(0)
        sizes = {"vocab_size": 64, "hidden_size": 128, "intermediate_size": 128, "num_hidden_layers": 1}
        config = transformers.Qwen3Config(**sizes, num_attention_heads=2, num_key_value_heads=2, head_dim=64)
        self.model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        self.model.save_pretrained(root / "plain")
        self.recipes = {"bf16": None} | {
            name: write_quantized(root / "plain", root / name, name) for name in ("fp8", "nvfp4")
        }

    def publisher(self, *names, stream="s", **options):
        formats = {name: self.recipes[name] for name in names} or None
        return Publisher(stream, client=self.client, formats=formats, **options)

    def train(self):
        with torch.no_grad():
            for each in self.model.parameters():
                each.add_(1e-3 * torch.randn_like(each))
        return self.model

    def step(self, *names, **options):
        """Publish from a new trainer."""
        return self.publisher(*names, **options).publish_model(self.train())

    def tensors(self, stream, version=None):
        with self.client.lease(stream, version) as lease:
            return tensors_of(lease.path)

    def listed(self):
        return {
            each.name: (each.stream, each.version, *["dropped"] * each.dropped)
            for each in self.client.cluster_streams().formats["s"]
        }

    def after_first_send(self, call):
        """Do something between the first two formats of the next publish."""
        send, due = CheckpointSender._repeat, [None, call]

        def repeat(*arguments):
            if due and (action := due.pop(0)):
                action()
            return send(*arguments)

        return mock.patch.object(CheckpointSender, "_repeat", repeat)


@pytest.fixture
def run(head, root):
    return Run(head, root)


def fail(error):
    def call():
        raise error

    return call


CALLS = {
    "model": lambda publisher, run, **options: publisher.publish_model(run.model, **options),
    "model_async": lambda publisher, run, **options: publisher.publish_model_async(run.model, **options),
    "mapping": lambda publisher, run, **options: publisher.publish(run.model.state_dict(), **options),
    "mapping_async": lambda publisher, run, **options: publisher.publish_async(run.model.state_dict(), **options),
    "folder": lambda publisher, run, **options: publisher.publish(run.root / "saved", **options),
    "folder_async": lambda publisher, run, **options: publisher.publish_async(run.root / "saved", **options),
}


@pytest.mark.parametrize("call", CALLS)
async def test_each_format_has_the_bytes_of_a_stream_of_its_own(run, call):
    def test():
        publisher = run.publisher("bf16", "fp8", "nvfp4")
        alone = {name: run.publisher(stream=name) for name in run.recipes}
        for version in (1, 2):
            run.train().save_pretrained(run.root / "saved")
            for name, each in alone.items():
                CALLS[call](each, run, quantize_like=run.recipes[name])
                each.flush()
            CALLS[call](publisher, run)
            run.train()
            assert publisher.flush() == version
            for name, result in publisher.results.items():
                assert (result.stream, result.version) == ("s" if name == "bf16" else f"s.{name}", version)
                assert run.tensors(result.stream) == run.tensors(name)
        assert list(publisher.results) == ["bf16", "fp8", "nvfp4"]
        assert publisher.last.patch_bytes == sum(each.patch_bytes for each in publisher.results.values())
        assert 0 < publisher.results["fp8"].patch_bytes < publisher.results["fp8"].full_bytes

    await asyncio.to_thread(test)


async def test_the_model_is_read_once_and_only_block_fp8_gets_powers_of_two(run):
    publisher = Publisher("s", client=run.client, formats=f"BF16, block=64, fp4={run.recipes['nvfp4']}")
    assert list(pickle.loads(pickle.dumps(publisher)).formats) == ["bf16", "block", "fp4"]
    with mock.patch.object(run.model, "state_dict", wraps=run.model.state_dict) as read:
        await asyncio.to_thread(publisher.publish_model, run.model, fp8_power_of_two=True)
    assert read.call_count == 1
    _, _, data = (await asyncio.to_thread(run.tensors, "s.block"))["model.layers.0.mlp.up_proj.weight_scale_inv"]
    assert (torch.frombuffer(bytearray(data), dtype=torch.float32).frexp().mantissa == 0.5).all()


async def test_formats_are_added_to_a_running_stream_dropped_and_added_again(run):
    def test():
        assert [run.step(), run.step()] == [1, 2]
        assert run.client.cluster_streams().formats == {}
        with pytest.raises(LayoutChangedError, match="list first the one that its hosts serve"):
            run.step("fp8", "bf16")
        assert run.step("bf16", "fp8") == 3
        assert run.listed() == {"bf16": ("s", 3), "fp8": ("s.fp8", 3)}

        (publisher := run.publisher("nvfp4", "fp8")).publish_model(run.train())
        assert run.listed() == {"bf16": ("s", 3, "dropped"), "fp8": ("s.fp8", 4), "nvfp4": ("s.nvfp4", 4)}
        assert sum("drops bf16 from the formats of s" in each for each in publisher.last.warnings) == 1

        assert run.step("fp8", "bf16") == 5
        assert run.listed() == {"bf16": ("s", 5), "fp8": ("s.fp8", 5), "nvfp4": ("s.nvfp4", 4, "dropped")}

        (plain := run.publisher()).publish_model(run.train())
        assert run.listed() == {"bf16": ("s", 6), "fp8": ("s.fp8", 5, "dropped"), "nvfp4": ("s.nvfp4", 4, "dropped")}
        assert any("drops fp8 from" in each for each in plain.last.warnings)

    await asyncio.to_thread(test)


async def test_a_number_that_one_format_got_before_a_crash_is_not_used_again(run):
    def test():
        run.step("bf16", "fp8")
        with run.after_first_send(fail(KeyboardInterrupt())), pytest.raises(KeyboardInterrupt):
            run.step("bf16", "fp8")
        assert run.listed() == {"bf16": ("s", 2), "fp8": ("s.fp8", 1)}
        assert run.step("fp8") == 3
        with pytest.raises(VersionNotRisingError, match="give 4 or higher"):
            run.client.publish(run.root / "plain", stream="s", version=3)
        assert run.step("bf16", "fp8") == 4

    await asyncio.to_thread(test)


@pytest.mark.parametrize("call", ["model", "model_async", "folder_async"])
async def test_a_publish_between_two_formats_makes_all_take_a_later_number(run, call):
    def test():
        run.step("bf16", "fp8")
        run.train().save_pretrained(run.root / "saved")
        publisher = run.publisher("bf16", "fp8")
        with run.after_first_send(lambda: run.client.rollback("s", 1)):
            CALLS[call](publisher, run)
            assert publisher.flush() == 4
        assert run.listed() == {"bf16": ("s", 4), "fp8": ("s.fp8", 4)}
        assert first_number(publisher.last) == 2
        assert run.tensors("s") == tensors_of(run.root / "saved")

    await asyncio.to_thread(test)


async def test_a_rival_that_never_stops_ends_the_publish(run):
    send = CheckpointSender._repeat

    def repeat(*arguments):
        run.client.rollback("s", 1)
        return send(*arguments)

    await asyncio.to_thread(run.step, "bf16", "fp8")
    with (
        mock.patch.object(CheckpointSender, "_repeat", repeat),
        pytest.raises(PublishBusyError, match="different version"),
    ):
        await asyncio.to_thread(run.step, "bf16", "fp8")


@pytest.mark.parametrize("call", ["model", "model_async"])
async def test_a_format_that_fails_is_named_and_the_others_get_the_version(run, call):
    def test():
        publisher = run.publisher("bf16", "fp8", "nvfp4")
        publisher.publish_model(run.model)
        with run.after_first_send(fail(StorageFailedError("full"))), pytest.raises(StorageFailedError) as raised:
            (CALLS[call](publisher, run), publisher.flush())
        assert str(raised.value).startswith("format fp8: full")
        assert run.listed() == {"bf16": ("s", 2), "fp8": ("s.fp8", 1), "nvfp4": ("s.nvfp4", 2)}
        CALLS[call](publisher, run)
        assert publisher.flush() == 3
        assert {version for _, version in run.listed().values()} == {3}

    await asyncio.to_thread(test)


async def test_a_format_skips_a_number_that_only_another_got_even_if_the_head_forgot_it(run):
    def test():
        publisher = run.publisher("bf16", "fp8", retry_s=5)
        publisher.publish_model(run.model)
        send = CheckpointSender._repeat

        def only_fp8(sender, call, request):
            return send(sender, call, request) if request.target.format.is_further else fail(StorageFailedError(""))()

        with mock.patch.object(CheckpointSender, "_repeat", only_fp8), pytest.raises(StorageFailedError):
            publisher.publish_model(run.train())
        with mock.patch.object(HeadFormats, "first_free", return_value=0):
            publisher.publish_model(run.train())
        assert (first_number(publisher.last), publisher.last.version) == (3, 3)

    await asyncio.to_thread(test)


@pytest.mark.parametrize(("call", "version"), [("folder", 2), ("folder_async", 1)])
async def test_a_folder_that_is_saved_again_between_two_formats_is_refused(run, call, version):
    prepared = SavedCheckpoint.prepared

    @contextlib.contextmanager
    def then_saved(*arguments, **options):
        with prepared(*arguments, **options) as found:
            if options.get("copy"):
                run.train().save_pretrained(run.root / "saved")
            yield found
        run.train().save_pretrained(run.root / "saved")

    def test():
        run.step("bf16", "fp8")
        run.train().save_pretrained(run.root / "saved")
        with mock.patch.object(SavedCheckpoint, "prepared", then_saved), pytest.raises(BadSourceError, match="between"):
            CALLS[call](run.publisher("bf16", "fp8"), run)
        assert run.listed() == {"bf16": ("s", version), "fp8": ("s.fp8", 1)}

    await asyncio.to_thread(test)


@pytest.mark.parametrize("call", ["model", "model_async"])
async def test_a_refusal_in_a_later_format_publishes_none(run, call):
    def test():
        run.step("bf16", "fp8")
        run.recipes["fp8"] = run.recipes["nvfp4"]
        with pytest.raises(LayoutChangedError, match=r"^format fp8: "):
            CALLS[call](run.publisher("bf16", "fp8"), run)
        assert run.listed() == {"bf16": ("s", 1), "fp8": ("s.fp8", 1)}

    await asyncio.to_thread(test)


async def test_a_rollback_takes_all_formats_back_and_drops_those_that_lack_the_version(run):
    def test():
        run.step("bf16", "fp8")
        first = {stream: run.tensors(stream) for stream in ("s", "s.fp8")}
        run.step("bf16", "fp8", "nvfp4", engine_settings={"dtype": "bfloat16"})
        result = run.client.rollback("s.fp8", 1)
        assert result.version == 3
        assert any("drops nvfp4" in each for each in result.warnings)
        assert run.listed() == {"bf16": ("s", 3), "fp8": ("s.fp8", 3), "nvfp4": ("s.nvfp4", 2, "dropped")}
        assert {stream: run.tensors(stream) for stream in first} == first

        publisher = run.publisher("bf16", "fp8", "nvfp4")
        assert publisher.publish_model(run.train()) == 4
        assert all("bfloat16" in each.engine_settings for each in publisher.results.values())

    await asyncio.to_thread(test)


async def test_a_base_registers_each_format_s_own_checkpoint(run):
    def test():
        publisher = run.publisher("bf16", "fp8")
        assert publisher.publish(run.root / "plain", base=True) == 1
        assert run.tensors("s.fp8") == tensors_of(run.recipes["fp8"])
        assert (publisher.last.patch_bytes, publisher.publish_model(run.model)) == (0, 2)
        assert run.tensors("s.fp8") == tensors_of(run.recipes["fp8"])
        assert publisher.results["fp8"].patch_bytes < publisher.results["fp8"].full_bytes / 4

    await asyncio.to_thread(test)


async def test_a_name_alone_makes_no_format_and_a_format_is_not_published_alone(run):
    def test():
        assert [run.step(stream="s.nvfp4") for _ in range(3)] == [1, 2, 3]
        assert run.step("bf16", "fp8") == 1
        with pytest.raises(BadInputError, match=r"needs the name of stream s\.nvfp4, which is in use"):
            run.step("bf16", "nvfp4")
        for stream, own, text in (
            ("s.nvfp4", ("nvfp4", True), "which is in use"),
            ("s", ("fp8", False), "s has bf16 in s, fp8 in s.fp8"),
            ("s", ("other", False), "s has bf16 in s"),
            ("s.bf16", ("bf16", True), "s has bf16 in s"),
            ("t.fp8", ("fp8", True), "first publish the main stream"),
        ):
            with pytest.raises(NotPublisherError, match=text):
                run.client.publish(run.root / "plain", stream=stream, format=Format(*own, bytes(8), b""))
        with pytest.raises(NotPublisherError, match=r"s\.fp8 is the format fp8 of s"):
            run.client.publish(run.recipes["fp8"], stream="s.fp8")
        assert run.listed() == {"bf16": ("s", 1), "fp8": ("s.fp8", 1)}
        assert run.step(stream="s.nvfp4") == 4

    await asyncio.to_thread(test)


async def test_calls_that_contradict_formats_are_refused(run):
    def test():
        publisher, state = run.publisher("bf16", "nvfp4"), run.model.state_dict()
        for call, error, text in (
            (lambda: publisher.publish_model(run.model, fp8_block=128), BadInputError, "fp8_block and formats"),
            (lambda: publisher.publish(state, quantize_like="x"), BadInputError, "quantize_like and formats"),
            (lambda: publisher.publish(state, fp8_power_of_two=True), BadInputError, "a format in block FP8"),
            (lambda: publisher.publish(iter(state.items())), BadTensorError, "iterator"),
            (lambda: publisher.stage(state, rank=0, world=1, label="a"), BadInputError, "cannot publish formats"),
            (lambda: Publisher("s", client=run.client, formats="a=8").publish(state), BadInputError, "publish_model"),
            (lambda: Publisher("s", client=run.client, formats="a,b=/no").publish(state), BadInputError, "format b"),
        ):
            with pytest.raises(error, match=text):
                call()
        assert not run.client.cluster_streams().streams

    await asyncio.to_thread(test)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        ({}, "0 formats"),
        (["bf16"], "not a mapping"),
        ("bf16,,fp8", "cannot name a format"),
        ({"4bit": None}, "starting with a letter"),
        ("fp8,FP8=/a", "named twice"),
        ({"fp8": True}, "cannot be made from True"),
        ("bf16,fp8", "bf16 and fp8 would be equal"),
        ("fp8=", "cannot be made from ''"),
        ({f"f{n}": None for n in range(9)}, "name 1 to 8"),
        ("sixteen-letters-", "needs a stream of its own"),
    ],
)
def test_bad_formats_are_refused_with_the_cause(given, text):
    with pytest.raises(BadInputError, match=text):
        read_formats(given, "s" * 50)


def test_text_and_a_mapping_of_texts_are_read_alike():
    expected = {"bf16": None, "fp8": 128, "fp4": "/a=b"}
    assert read_formats(" BF16=none, fp8 = 128,fp4=/a=b") == read_formats(expected | {"fp8": "128"}) == expected


async def test_a_folder_that_is_saved_again_while_a_format_waits_out_an_outage_is_refused(run):
    def publish(directory, *, stream, **options):
        if stream == "s.b" and outages:
            run.train().save_pretrained(directory)
            raise outages.pop()
        return send(directory, stream=stream, **options)

    send, outages = run.client.publish, [PublishBusyError("busy")]
    publisher = Publisher("s", client=run.client, formats="a,b", retry_s=60)
    with mock.patch.object(run.client, "publish", publish), pytest.raises(BadSourceError, match="between two formats"):
        await asyncio.to_thread(publisher.publish, run.root / "plain")
    assert await asyncio.to_thread(run.listed) == {"a": ("s", 1)}
