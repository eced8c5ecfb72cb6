"""Functions in several threads take turns with their caller's SQLAlchemy session."""

import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import sqlalchemy
from sqlalchemy import orm

from shard_coordinator._support.frameworks.flask.extensions import ScopedSessions
from shard_coordinator._support.frameworks.flask.turns import lend_session
from tests.waiting import PATIENCE_S

context = contextvars.ContextVar("context", default="view")


class Base(orm.DeclarativeBase):
    pass


class Row(Base):
    __tablename__ = "rows"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


@pytest.fixture
def session(tmp_path):
    """Like Flask-SQLAlchemy's `db.session` in one application context."""
    engine = sqlalchemy.create_engine(f"sqlite:///{tmp_path}/rows.db")
    Base.metadata.create_all(engine)
    scoped = orm.scoped_session(orm.sessionmaker(engine), scopefunc=context.get)
    yield scoped
    scoped.remove()
    engine.dispose()


def call_in_context(function):
    context.set(object())
    return function()


def in_threads(session, function, count=4):
    with lend_session(ScopedSessions(SimpleNamespace(session=session)), call_in_context) as call:
        with ThreadPoolExecutor(count) as pool:
            calls = [
                pool.submit(contextvars.copy_context().run, call, lambda n=n: function(n))
                for n in range(count)
            ]
        return [one.result() for one in calls]


@pytest.mark.parametrize("end", ["nothing", "flush", "commit"])
def test_only_one_function_uses_the_session_and_the_caller_can_commit_the_rest(session, end):
    all_run, users, kind = threading.Barrier(4, timeout=PATIENCE_S), [], type(session())

    def add(number):
        all_run.wait()  # so a function that has not used the session waits for no other
        session.add(Row(id=number))
        users.append(number)
        threading.Event().wait(0.01)
        if end != "nothing":
            getattr(session, end)()
        users.append(number)

    in_threads(session, add)
    assert users[::2] == users[1::2]
    assert type(session()) is kind
    session.commit()
    session.remove()
    assert session.query(Row).count() == 4


def test_a_loaded_row_waits_for_the_turn_too(session):
    session.add(row := Row(id=1))
    session.commit()  # the next read of `row.id` is a query
    has_turn, order = threading.Event(), []

    def use(number):
        if number:
            has_turn.wait(PATIENCE_S)
            order.append(row.id)
        else:
            session.flush()
            has_turn.set()
            threading.Event().wait(0.05)
            order.append("first")

    in_threads(session, use, 2)
    assert order == ["first", 1]


def test_a_function_that_fails_or_removes_the_session_passes_it_on(session):
    own = session()

    def fail(_number):
        session.remove()
        raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        in_threads(session, fail)
    assert session() is own


def test_a_function_can_lend_the_session_again(session):
    def add_four(first):
        in_threads(session, lambda number: session.add(Row(id=4 * first + number)))
        session.commit()

    in_threads(session, add_four)
    assert session.query(Row).count() == 16


def test_the_programs_own_lock_causes_no_deadlock(session):
    lock, all_added = threading.Lock(), threading.Barrier(2, timeout=PATIENCE_S)

    def add(number):
        with lock:
            session.add(Row(id=number))
        all_added.wait()  # like a sender that waits for a frozen owner
        with lock:
            session.commit()

    in_threads(session, add, 2)
    assert session.query(Row).count() == 2


def test_short_waits_between_reads_end_the_turns_too(session):
    readers = set()

    def read(number):
        for _ in range(int(PATIENCE_S / 0.3)):
            session.get(Row, 1)
            readers.add(number)
            if len(readers) == 2:
                return True
            threading.Event().wait(0.3)
        return False

    assert in_threads(session, read, 2) == [True, True]


def test_calls_exclude_each_other_after_the_turns_have_ended(session):
    all_added, commits = threading.Barrier(2, timeout=PATIENCE_S), []

    @sqlalchemy.event.listens_for(session(), "before_commit")
    def commit_slowly(_session):
        commits.append(threading.current_thread())
        threading.Event().wait(0.05)
        commits.append(threading.current_thread())

    def add(number):
        session.add(Row(id=number))
        all_added.wait()
        session.commit()

    in_threads(session, add, 2)
    assert commits[::2] == commits[1::2]
