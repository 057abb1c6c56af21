"""The probe of a container: yes, or one line that says why not."""

import asyncio
import re
import subprocess
import sys

import pytest
from daemon.client.canned import someone_answering

from patchswarm.daemon.client import probe


def run(home, *arguments):
    return subprocess.run(
        [sys.executable, "-P", "-m", "patchswarm.daemon.client.probe", *arguments],
        env={"PATCHSWARM_HOME": str(home)},
        capture_output=True,
        text=True,
        check=False,
    )


def test_without_a_daemon_the_answer_is_no(root):
    done = run(root, "healthz")
    assert done.returncode == 1
    assert re.search(rf"^{root}/patchswarm\.sock: \[Errno 2\].*$", done.stderr.strip())


@pytest.mark.parametrize("arguments", [[], ["lively"], ["healthz", "readyz"]])
def test_another_question_is_refused(root, arguments):
    done = run(root, *arguments)
    assert done.returncode == 2
    assert "healthz|readyz" in done.stderr


@pytest.mark.extended
async def test_a_daemon_that_serves_is_healthy_and_ready(head):
    await head.publish_step(0)
    for question in probe.QUESTIONS:
        done = await asyncio.to_thread(run, head.home.root, question)
        assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize(
    ("answer", "says"),
    [
        (b'HTTP/1.1 503 x\r\ncontent-length: 27\r\n\r\n{"detail": "3 versions behind"}'[:-4], "answers 503"),
        (b'HTTP/1.1 503 x\r\ncontent-length: 31\r\n\r\n{"detail": "3 versions behind"}', "3 versions behind"),
        (b"HTTP/1.1 500 x\r\ncontent-length: 0\r\n\r\n", "answers 500"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "SSH-2.0"),
    ],
)
def test_whatever_it_says_instead_of_yes_is_one_line(root, answer, says):
    with someone_answering(root / "patchswarm.sock", answer):
        problem = probe.ask(root / "patchswarm.sock", "readyz")
    assert says in problem
    assert "\n" not in problem.strip()
