"""Fencing in an object store such as S3, simulated here by `Bucket`.

Each object begins with its writer's epoch, and is written only if its ETag is unchanged. A new
owner calls `take_over`, which raises that epoch and returns the payload; a `put` under a lower
epoch then raises `FencedOut`. `sealed` adds the epoch to a payload, and `opened` splits a body into
both. A `token` stands for the shard's owner under an epoch.
"""

import io
from typing import NamedTuple

import pytest

from shard_coordinator import Contended, FencedOut
from shard_coordinator.fencing import objects
from tests.client.fencing.examples import run_example, token


class StoredObject(NamedTuple):
    body: bytes
    etag: str


class Bucket:
    """An object store with ETags, and a hook that runs between a caller's read and write."""

    def __init__(self):
        self.objects: dict[str, StoredObject] = {}
        self.writes = 0
        self.before_put = lambda: None

    def get(self, name):
        return self.objects.get(name)

    def put(self, name, body, etag):
        """Write only if the object has this ETag, or is missing and `etag` is None."""
        self.before_put()
        stored = self.get(name)
        if etag != (stored.etag if stored else None):
            return False
        self.overwrite(name, body)
        return True

    def overwrite(self, name, body):
        self.writes += 1
        self.objects[name] = StoredObject(body, etag=f"etag-{self.writes}")

    def before_next_put(self, act):
        """Run `act` once, between the next writer's read and its write."""

        def run():
            self.before_put = lambda: None
            act()

        self.before_put = run


def test_take_over_locks_out_the_previous_owner():
    bucket = Bucket()
    objects.put(bucket, "x", token(epoch=5), b"one")
    assert objects.take_over(bucket, "x", token(epoch=7)) == b"one"
    with pytest.raises(FencedOut):
        objects.put(bucket, "x", token(epoch=5), b"late")
    with pytest.raises(FencedOut):
        objects.take_over(bucket, "x", token(epoch=6))
    objects.put(bucket, "x", token(epoch=7), b"two")
    assert objects.take_over(bucket, "x", token(epoch=7)) == b"two"


def test_take_over_between_read_and_write_rejects_the_write():
    bucket = Bucket()
    objects.put(bucket, "x", token(epoch=5), b"one")
    bucket.before_next_put(lambda: objects.take_over(bucket, "x", token(epoch=7)))
    with pytest.raises(FencedOut):
        objects.put(bucket, "x", token(epoch=5), b"late")
    assert objects.opened(bucket.get("x").body) == (7, b"one")


def test_take_over_reads_again_after_a_conflict():
    bucket = Bucket()
    objects.put(bucket, "x", token(epoch=5), b"one")
    # The old owner writes during the takeover, which therefore returns the newer payload.
    bucket.before_next_put(lambda: objects.put(bucket, "x", token(epoch=5), b"two"))
    assert objects.take_over(bucket, "x", token(epoch=7)) == b"two"
    # A higher epoch takes over during the takeover, which is therefore rejected.
    bucket.before_next_put(lambda: objects.take_over(bucket, "x", token(epoch=9)))
    with pytest.raises(FencedOut):
        objects.take_over(bucket, "x", token(epoch=8))


def test_a_put_under_a_higher_epoch_between_read_and_write_rejects_the_write():
    bucket = Bucket()
    assert objects.take_over(bucket, "x", token(epoch=7)) is None
    bucket.before_next_put(lambda: objects.put(bucket, "x", token(epoch=9), b"later"))
    with pytest.raises(FencedOut):
        objects.put(bucket, "x", token(epoch=7), b"earlier")


def test_retries_are_bounded():
    bucket = Bucket()
    # Another writer changes the ETag during every attempt.
    bucket.before_put = lambda: bucket.overwrite("x", b"theirs")
    with pytest.raises(Contended, match="x"):
        objects.put(bucket, "x", token(epoch=5), b"two")
    assert bucket.writes == objects.TRIES_MAX
    with pytest.raises(Contended, match="x"):
        objects.take_over(bucket, "x", token(epoch=6))
    assert bucket.writes == 2 * objects.TRIES_MAX


@pytest.mark.parametrize(
    "body",
    [b"", b"plain", b"epoch \nx", b"epoch 5", b"epoch -5\nx", b"epoch 12345678901234567\nx"],
)
def test_a_body_without_a_header_has_epoch_zero(body):
    assert objects.opened(body) == (0, body)


def test_payloads_round_trip():
    largest_epoch = 2**53 - 1
    for payload in (b"", b"\n", b"epoch 9\n", bytes(range(256))):
        body = objects.sealed(token(largest_epoch), payload)
        assert objects.opened(body) == (largest_epoch, payload)


def test_the_previous_owner_cannot_create_an_object_after_take_over_found_none():
    bucket = Bucket()
    assert objects.take_over(bucket, "x", token(epoch=7)) is None
    with pytest.raises(FencedOut):
        objects.put(bucket, "x", token(epoch=5), b"late")
    # `take_over` left a placeholder, which later owners read as missing, unlike an empty payload.
    assert bucket.get("x").body == b"epoch 7\n\x00shard-coordinator:absent\x00"
    for epoch in (7, 8):
        assert objects.take_over(bucket, "x", token(epoch)) is None
    objects.put(bucket, "x", token(epoch=8), b"")
    assert objects.take_over(bucket, "x", token(epoch=9)) == b""


def test_a_create_that_races_with_take_over_is_read_or_rejected():
    bucket = Bucket()
    bucket.before_next_put(lambda: objects.put(bucket, "x", token(epoch=5), b"first"))
    assert objects.take_over(bucket, "x", token(epoch=7)) == b"first"
    bucket.before_next_put(lambda: objects.take_over(bucket, "y", token(epoch=7)))
    with pytest.raises(FencedOut):
        objects.put(bucket, "y", token(epoch=5), b"late")


def test_the_placeholder_payload_is_reserved():
    with pytest.raises(ValueError, match="reserved"):
        objects.put(Bucket(), "x", token(epoch=5), objects.ABSENT)


@pytest.mark.parametrize("method", ["get", "put"])
def test_an_async_store_is_an_error(method):
    async def request(*_):
        pass

    bucket = Bucket()
    setattr(bucket, method, request)
    with pytest.raises(TypeError, match="to_thread"):
        objects.put(bucket, "x", token(epoch=5), b"one")
    with pytest.raises(TypeError, match="to_thread"):
        objects.take_over(bucket, "x", token(epoch=5))


def test_the_objects_example_works():
    """Runs the "objects" example of docs/fencing.md."""
    bucket = Bucket()
    example = run_example("objects", bucket=bucket)
    assert example["load"](token(epoch=5)) is None
    example["save"](token(epoch=5), b"one")
    assert example["load"](token(epoch=7)) == b"one"
    with pytest.raises(FencedOut):
        example["save"](token(epoch=5), b"late")
    example["save"](token(epoch=7), b"two")
    assert example["load"](token(epoch=8)) == b"two"


class S3:
    """The part of boto3's S3 client that the example uses."""

    class exceptions:  # noqa: N801 - boto3's name
        class NoSuchKey(Exception):  # noqa: N818
            pass

        class ClientError(Exception):
            def __init__(self, code):
                super().__init__(code)
                self.response = {"Error": {"Code": code}}

    def __init__(self):
        self.bucket = Bucket()

    def get_object(self, *, Bucket, Key):  # noqa: N803 - boto3's names
        assert Bucket == "rooms"
        stored = self.bucket.get(Key)
        if stored is None:
            raise self.exceptions.NoSuchKey
        return {"Body": io.BytesIO(stored.body), "ETag": stored.etag}

    def put_object(self, *, Bucket, Key, Body, IfMatch=None, IfNoneMatch=None):  # noqa: N803
        assert Bucket == "rooms"
        assert (IfMatch is None) == (IfNoneMatch == "*")
        if Body.endswith(b"forbidden"):  # lets a test cause an error other than a conflict
            raise self.exceptions.ClientError("AccessDenied")
        if not self.bucket.put(Key, Body, IfMatch):
            raise self.exceptions.ClientError("PreconditionFailed")


def test_the_s3_example_works():
    """The page's "s3" example defines a `Bucket` that adapts boto3 to the "objects" example."""
    s3 = S3()
    bucket = run_example("s3")["Bucket"](s3, "rooms")
    example = run_example("objects", bucket=bucket)
    assert example["load"](token(epoch=5)) is None
    example["save"](token(epoch=5), b"one")
    s3.bucket.before_next_put(lambda: example["load"](token(epoch=7)))
    with pytest.raises(FencedOut):
        example["save"](token(epoch=5), b"late")
    # Other errors of the store are passed on.
    with pytest.raises(S3.exceptions.ClientError):
        example["save"](token(epoch=9), b"forbidden")
    assert example["load"](token(epoch=7)) == b"one"
