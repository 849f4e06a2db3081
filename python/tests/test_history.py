"""The rules by which a client notices a new history."""

import pytest

from sinew._history import History


@pytest.mark.parametrize(
    ("known", "reported", "epoch"),
    [
        pytest.param((0, 0), (7, 0), 0, id="upgraded"),
        pytest.param((7, 0), (7, 0), 0, id="same"),
        pytest.param((7, 0), (8, 7), 0, id="standby"),
        pytest.param((8, 7), (7, 0), 0, id="source"),
        pytest.param((7, 0), (8, 0), 1, id="restored"),
        pytest.param((7, 0), (0, 0), 1, id="restored without an ID"),
    ],
)
def test_only_an_unrelated_id_starts_an_epoch(known: tuple[int, int], reported: tuple[int, int], epoch: int) -> None:
    history = History(0, *known)
    assert history.with_id(*reported, history).epoch == epoch


def test_late_response_without_an_id_is_ignored() -> None:
    assert History(id=7).with_id(0, 0, History()) == History(id=7)


def test_only_a_decrease_of_the_latest_revision_starts_an_epoch() -> None:
    earlier = History(session_revision=5, revision_max=5)
    known = History(session_revision=9, revision_max=9)
    assert known.with_revision(6, earlier, is_latest=True, is_session=True) == known
    assert known.with_revision(6, known, is_latest=False, is_session=True) == known
    reverted = known.with_revision(6, known, is_latest=True, is_session=True)
    assert reverted == History(epoch=1, session_revision=6, revision_max=6)
    assert reverted.with_revision(10, known, is_latest=True, is_session=True) == reverted
    assert reverted.with_revision(7, known, is_latest=True, is_session=True) == History(1, 0, 0, 7, 7)


@pytest.mark.parametrize(("source_id", "is_paired"), [(7, False), (0, True)])
def test_standby_may_be_behind_its_source(source_id: int, is_paired: bool) -> None:
    known = History(id=source_id, session_revision=9, revision_max=9)
    known = known.with_id(8, source_id, known, is_paired=is_paired)
    # A watch is still at the source.
    known = known.with_revision(10, known, is_latest=False, is_session=True)
    assert known.with_revision(6, known, is_latest=True, is_session=True) == History(0, 8, source_id, 10, 10, True)
