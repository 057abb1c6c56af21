"""What counts as a difference from a fresh start, and what a report may show."""

import pytest

from patchswarm.daemon.check.comparison import Observation, compare, first_deviation
from patchswarm.daemon.check.redaction import Redaction


def seen(*logprobs, **checksums):
    return Observation([[[("a", each)]] for each in logprobs], checksums)


OLD = seen(-9, -9, -9)


@pytest.mark.parametrize(
    ("updated", "fresh", "earlier", "passes"),
    [
        pytest.param(seen(-1, -1, -1), [seen(-1, -1, -1)], [OLD], True, id="equal"),
        pytest.param(seen(*[-1.000001] * 3), [seen(-1, -1, -1)], [OLD], False, id="exact kernels allow nothing"),
        pytest.param(seen(-1, -1.01, -1), [seen(-1, -1, -1)], [OLD], True, id="a rare rounding"),
        pytest.param(seen(*[-1.02] * 3), [seen(-1, -1.01, -1)], [OLD], True, id="within the noise"),
        pytest.param(seen(*[-1.05] * 3), [seen(-1, -1.01, -1)], [OLD], False, id="beyond the noise"),
        pytest.param(seen(-1, -1, -9), [seen(-1, -1, -1)], [OLD], False, id="old weights in one round"),
        pytest.param(seen(*[-1] * 6, *[-1.1] * 3), [seen(-1, -1, -1)], [OLD], False, id="one partly stale replica"),
        pytest.param(OLD, [seen(-1, -3.5, -2)], [OLD], False, id="old weights behind noisy kernels"),
        pytest.param(seen(-1, -2, -3), [seen(-1, -1, -1)], [OLD], False, id="erratic only after the update"),
        pytest.param(seen(*[-1.01] * 3), [seen(-1, -1, -1)], [OLD, seen(-9.01)], True, id="tuned at each start"),
        pytest.param(seen(-1, w="1"), [seen(-1, w="2"), seen(-1, w="2")], [OLD], False, id="another tensor"),
        pytest.param(seen(-1, w="1"), [seen(-1, w="2"), seen(-1, w="3")], [OLD], True, id="uninitialised memory"),
    ],
)
def test_only_what_fresh_starts_repeat_must_be_equal(updated, fresh, earlier, passes):
    assert (compare(updated, fresh, earlier).problem == "") is passes


def test_logprobs_that_vary_as_much_as_the_update_moves_them_prove_nothing():
    assert not compare(OLD, [seen(-1, -6)], [OLD]).is_conclusive
    assert not compare(OLD, [OLD], [OLD]).is_conclusive


def test_generations_are_compared_up_to_their_first_other_token():
    ours, theirs = [("a", -1), ("b", -2), ("c", -3)], [("a", -1), ("x", -2.5), ("c", -30)]
    assert compare(Observation([[ours]], {}), [Observation([[theirs]], {})], [OLD]).distance == 0.25


@pytest.mark.parametrize(
    "line",
    [
        "--api-key first hunter2",
        "--api_key=hunter2",
        "--api-k hunter2",
        "--master-addr hunter2.corp",
        "--hf-tok hunter2",
        "--ssl-keyfile-password hunter2",
        '--model-loader-extra-config {"s3":{"secretAccessKey":["hunter2"]}}',
        "--kv-transfer-config.extra.auth_token hunter2",
        "--otlp-traces-endpoint https://me:hunter2@example.org",
        "--download-dir /home/hunter2",
        '--extra {"apiKeyId":"hunter2"}',
        '--broken {"token":hunter2',
    ],
)
def test_a_secret_in_an_argument_is_hidden_there_and_in_an_error_that_quotes_it(line):
    redaction = Redaction(line.split(), {}, ())
    assert "hunter2" not in str(redaction.applied({"arguments": redaction.arguments, "problem": [f"bad: {line}"]}))


def test_ordinary_settings_stay_and_variables_urls_and_folders_go():
    arguments = ["-tp", "8", "--max-num-batched-tokens=8192", "--tokenizer-mode", "auto", "-sc", '{"method": "mtp"}']
    redaction = Redaction(arguments, {"HF_TOKEN": "hunter2", "USE_AUTH": "1"}, ["from-yaml"])
    assert redaction.applied(redaction.arguments) == arguments
    text = "POST /v1/completions 1: hunter2 from-yaml s3://bucket/a in /home/me/model/config.json"
    assert redaction.applied(text) == "POST /v1/completions 1: (hidden) (hidden) (hidden) in (hidden)"


@pytest.mark.parametrize(
    ("first", "later", "deviation"),
    [(1, (1, 1, 1), 0), (1.5, (1, 1, 1), 0.5), (2, (1, 1.25, 1.5), 0), (4, (1, 1, 1.5), 2.5)],
)
def test_a_first_answer_deviates_only_beyond_the_noise_of_its_repetitions(first, later, deviation):
    assert first_deviation([("a", first)], [[("a", each)] for each in later]) == deviation


def test_noise_that_would_hide_one_stale_layer_of_many_is_known():
    fresh, old = Observation([[[("a", each)]] for each in (0, 0.125)], {}), Observation([[[("a", 1.125)]]], {})
    found = compare(fresh, [fresh], [old])
    assert (found.is_conclusive, found.shows_one_of(4), found.shows_one_of(16)) == (True, True, False)
