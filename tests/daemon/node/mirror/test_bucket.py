"""One store seen through obstore: what is put is got, what is wrong is one clear line without credentials."""

import contextlib
import shutil
import socket
import threading

import pytest
from local_fleet.local_servers import S3_BUCKET, S3_ENVIRONMENT
from support.storage.mirrors import web_server

from patchswarm.daemon.config.home import Home
from patchswarm.daemon.config.mirror_url import check_url
from patchswarm.daemon.config.schema import Config
from patchswarm.daemon.errors import ConfigError
from patchswarm.daemon.node.mirror.bucket import AccessDeniedError, Bucket, BucketError, NotThereError, TooLongError


@pytest.fixture(params=["file", "s3"])
def bucket(request, tmp_path):
    if request.param == "s3":
        return Bucket(request.getfixturevalue("s3").mirror_url)
    (tmp_path / "a store").mkdir()
    return Bucket(f"file://{tmp_path}/a%20store")


@pytest.mark.extended
async def test_what_is_put_is_got_listed_and_deleted(bucket):
    await bucket.put("place/chunks/ab/abcd", b"sealed")
    await bucket.put("place/objects", b"list")
    await bucket.put("place/chunks/ab/abcd", b"sealed again")
    assert (await bucket.get("place/chunks/ab/abcd", 100)).data == b"sealed again"
    assert await bucket.sizes("place/chunks") == {"abcd": 12}
    assert await bucket.sizes("elsewhere") == {}
    await bucket.delete(["place/chunks/ab/abcd", "place/chunks/ab/never"])
    with pytest.raises(NotThereError):
        await bucket.get("place/chunks/ab/abcd", 100)


@pytest.mark.extended
async def test_missing_objects_do_not_end_a_batch_of_deletes(bucket):
    for number in range(1, 40, 2):
        await bucket.put(f"place/{number}", b"x")
    await bucket.delete(f"place/{number}" for number in range(39))
    assert await bucket.sizes("place") == {"39": 1}


@pytest.mark.extended
async def test_a_thousand_deletes_take_one_request(s3):
    bucket = Bucket(s3.mirror_url)
    for name in ("0", "1499", "kept"):
        await bucket.put(f"place/{name}", b"x")
    s3.requests.clear()
    await bucket.delete(f"place/{number}" for number in range(1500))
    assert s3.requests == ["POST"] * 2
    assert await bucket.sizes("place") == {"kept": 1}


@pytest.mark.parametrize("answer", [400, 403, 404, 405, 501, "configured"])
async def test_a_store_without_bulk_delete_gets_single_deletes(s3, monkeypatch, answer):
    if answer == "configured":
        monkeypatch.setenv("AWS_DISABLE_BULK_DELETE", "true")
    else:
        s3.bulk_delete_status = answer
    bucket, s3.write_interval_s = Bucket(s3.mirror_url), 0
    for name in "abc":
        await bucket.put(f"place/{name}", b"x")
    await bucket.delete(["place/a", "place/b"])
    assert s3.requests.count("DELETE") == 2
    assert await bucket.sizes("place") == {"c": 1}


@pytest.mark.extended
async def test_a_delete_that_fails_in_both_ways_is_an_error():
    with pytest.raises(BucketError, match="refused"):
        await Bucket("s3://nowhere").delete(["a", "b"])


async def test_without_list_permission_a_missing_object_has_no_size_and_a_listing_names_the_permission(s3):
    s3.may_list, s3.hides_missing = False, True
    bucket = Bucket(s3.mirror_url)
    await bucket.check()
    await bucket.put("place/a", b"x")
    assert [await bucket.size(path) for path in ("place/a", "place/b")] == [1, None]
    with pytest.raises(AccessDeniedError, match="s3:ListBucket"):
        await bucket.sizes("place")


@pytest.mark.extended_after(1)
async def test_an_object_that_has_not_changed_is_not_sent_again(bucket):
    await bucket.put("place/objects", b"list")
    first = await bucket.get("place/objects", 100)
    assert await bucket.get("place/objects", 100, first.tag) is None
    await bucket.put("place/objects", b"another list")
    assert (await bucket.get("place/objects", 100, first.tag)).data == b"another list"
    start = await bucket.get("place/objects", 7, first.tag, only_start=True)
    assert (start.data, await bucket.get("place/objects", 7, start.tag, only_start=True)) == (b"another", None)


async def test_no_more_is_read_than_there_may_be(bucket):
    await bucket.put("large", bytes(1_000_001))
    with pytest.raises(TooLongError, match=r"large: .*1000000 bytes"):
        await bucket.get("large", 1_000_000)


async def test_a_web_server_is_read(tmp_path):
    (tmp_path / "place").mkdir()
    (tmp_path / "place" / "objects").write_bytes(b"list")
    with web_server(tmp_path) as url:
        web = Bucket(url)
        assert not web.is_writable
        assert (await web.get("place/objects", 100)).data == b"list"
        with pytest.raises(NotThereError):
            await web.get("place/chunks/ab/abcd", 100)


async def test_a_folder_that_is_missing_is_not_made(tmp_path):
    """Where a mount is missing, it would fill the disk below."""
    bucket = Bucket(f"file://{tmp_path}/mount")
    for doing in (bucket.put("place/objects", b""), bucket.get("place/objects", 1), bucket.sizes("place/chunks")):
        with pytest.raises(BucketError, match="no such directory"):
            await doing
    (tmp_path / "mount").mkdir()
    await bucket.put("place/objects", b"")
    shutil.rmtree(tmp_path / "mount")
    for doing in (bucket.put("place/objects", b""), bucket.sizes("place")):
        with pytest.raises(BucketError, match="no such directory"):
            await doing


@pytest.fixture
def unfriendly():
    """A server that answers everything with 403, quoting what it was sent."""
    listening = socket.create_server(("127.0.0.1", 0))

    def answer():
        with contextlib.suppress(OSError):
            while True:
                connection, _ = listening.accept()
                with connection, contextlib.suppress(OSError):
                    asked = connection.recv(65536)
                    head = b"HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: %d\r\n\r\n" % len(asked)
                    connection.sendall(head + asked)

    thread = threading.Thread(target=answer, daemon=True)
    thread.start()
    yield f"http://127.0.0.1:{listening.getsockname()[1]}"
    listening.shutdown(socket.SHUT_RDWR)
    listening.close()
    thread.join()


async def test_credentials_are_in_no_error(unfriendly, monkeypatch):
    for name, value in {**S3_ENVIRONMENT, "AWS_ENDPOINT_URL": unfriendly}.items():
        monkeypatch.setenv(name, value)
    bucket = Bucket(f"s3://{S3_BUCKET}/a/path")
    for doing in (bucket.put("place/objects", b""), bucket.get("place/objects", 1), bucket.sizes("place/chunks")):
        with pytest.raises(BucketError) as caught:
            await doing
        shown = f"{caught.value!s} {caught.value!r} {caught.value.__cause__!r}"
        assert "403" in shown
        assert "\n" not in shown
        assert all(value not in shown for value in S3_ENVIRONMENT.values() if value != "us-east-1")


@pytest.mark.parametrize(
    ("scheme", "path", "cause"), [("https", "p", "does not speak TLS"), ("http", "p//q", "contains '//'")]
)
async def test_a_typo_is_reported_with_its_cause(unfriendly, monkeypatch, scheme, path, cause):
    for name, value in {**S3_ENVIRONMENT, "AWS_ENDPOINT_URL": unfriendly.replace("http", scheme)}.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(BucketError, match=cause):
        await Bucket(f"s3://{S3_BUCKET}/{path}").check()


@pytest.mark.parametrize(
    ("url", "says"),
    [
        ("ftp://host/path", "is not supported"),
        ("/srv/mirror", "is not supported"),
        ("file://relative/path", "not an absolute path"),
        ("s3://", "names no bucket"),
        ("s3://127.0.0.1:9000/bucket", "invalid bucket name"),
        ("http://127.0.0.1:90x0/path", "malformed host or port"),
        ("http://127.0.0.1:99999/path", "malformed host or port"),
        ("https://user:hush@host/path", "holds credentials"),
        ("s3://KEY:hush/hush@bucket/path", "holds credentials"),
        ("https://user:hush/hush@host/path", "holds credentials"),
        ("s4://KEY:hush/hush@bucket", "holds credentials"),
        ("https://host/path?signature=hush", "holds credentials"),
    ],
)
def test_a_url_that_cannot_be_is_refused_with_the_configuration(url, says, tmp_path):
    with pytest.raises(ConfigError, match=says) as caught:
        Config.parse(f'[mirror]\nurl = "{url}"', Home.at(tmp_path))
    assert "hush" not in str(caught.value)


@pytest.mark.parametrize(
    "url", ["s3://b", "gs://b/me@lab", "az://b/p", "file:///srv/mirror", "https://host", "http://h:8/p"]
)
def test_urls_of_every_kind_are_taken(url):
    check_url(url)
