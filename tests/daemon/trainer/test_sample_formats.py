"""Each format's share of the samples, and its logprobs' distance from the trainer's."""

import math

import pytest

from patchswarm import BadInputError, TrainerMetrics
from patchswarm.daemon.trainer.sample_formats import joined_labels


def collect(metrics):
    return {name.removeprefix("patchswarm/format/"): value for name, value in metrics.collect().items()}


def test_a_sample_names_all_its_parts_and_says_if_one_is_unknown():
    fp8, bf16 = {"weight_format": "fp8", "device_kind": "H100"}, {"weight_format": "bf16"}
    assert joined_labels([fp8, fp8]) == fp8
    both = joined_labels([fp8, bf16])
    assert both == joined_labels([both, fp8]) == {"weight_format": "bf16+fp8", "device_kind": "H100+_unknown"}
    assert joined_labels([{}, {}]) == {}


def test_samples_without_formats_add_no_metric():
    metrics = TrainerMetrics()
    metrics.add_formats([None, None])
    metrics.add_logprobs([None], [[-1.0]], [[-2.0]])
    assert metrics.collect() == {}


def test_ranks_add_up_by_samples_and_by_tokens():
    first, second, total = TrainerMetrics(), TrainerMetrics(), TrainerMetrics()
    first.add_formats(formats := ["fp8", "bf16+fp8", None])
    first.add_logprobs(formats, [[-1, -1, -9], [math.nan], []], [[-2, 0, 0], [0], []], [[1, 1, 0], [1], []])
    second.add_formats(["fp8"])
    second.add_logprobs(["fp8"], [[-4.0]], [[0.0]])
    for each in (first, second):
        total.merge(each.collect())
    counts = {"fp8/samples": 2, "_mixed/samples": 1, "_unknown/samples": 1, "fp8/tokens": 3}
    shares = {"fp8/share": 0.5, "_mixed/share": 0.25, "_unknown/share": 0.25}
    assert collect(total) == counts | shares | {"fp8/logprob_diff": 2}
    assert collect(total) == {}
    total.add_formats(["bf16"])
    assert collect(total).items() >= {("bf16/share", 1), ("fp8/share", 0)}


@pytest.mark.extended
@pytest.mark.parametrize("is_nested", [False, True])
def test_tensors_may_be_padded_or_nested_and_may_need_gradients(is_nested):
    torch = pytest.importorskip("torch")
    rows = torch.tensor([[-1.0, -3.0], [-0.5, -0.5]], dtype=torch.bfloat16, requires_grad=True)
    rows = torch.nested.as_nested_tensor(list(rows), layout=torch.jagged) if is_nested else rows
    metrics = TrainerMetrics()
    metrics.add_logprobs(["fp8", "bf16"], rows * 0, rows, rows < 0)
    assert collect(metrics).items() >= {("fp8/logprob_diff", 2), ("bf16/logprob_diff", 0.5)}


@pytest.mark.parametrize(("formats", "trainer"), [(["a"], [[0, 0]]), (["a", "b"], [[0]])])
def test_logprobs_that_do_not_match_are_refused(formats, trainer):
    with pytest.raises(BadInputError, match="logprobs"):
        TrainerMetrics().add_logprobs(formats, [[0]], trainer)


def test_a_mix_gets_one_warning_even_across_steps(caplog):
    metrics, counts = TrainerMetrics(), []
    for formats in (["bf16", None], ["fp8"], ["bf16", "fp8"]):
        metrics.add_formats(formats)
        metrics.warn_if_mixed("turn it on")
        metrics.collect()
        counts.append(caplog.text.count("turn it on"))
    assert counts == [0, 1, 1]
