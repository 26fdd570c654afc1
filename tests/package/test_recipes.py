"""Runs each recipe of the manual with the fault that it is about."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from pages import definitions
from waiting import SHORT_TTL, wait_for_expiry, wait_for_gc

import tinykv

pytestmark = pytest.mark.tinykv(stores=1)


def in_threads(function, arguments):
    with ThreadPoolExecutor(8) as pool:
        return list(pool.map(function, arguments))


def test_login_that_expires_during_a_request_changes_nothing(tinykv_client):
    recipe = definitions("recipes.md", "log_in")
    used, idle = (recipe.log_in(tinykv_client, user, SHORT_TTL) for user in ("grace", "ada"))
    recipe.user_of(tinykv_client, used)

    @tinykv.transactional
    def slow_request(txn):
        recipe.change_email(txn, idle, "late")
        wait_for_expiry(tinykv_client, f"login/{idle}")

    with pytest.raises(PermissionError):
        slow_request(tinykv_client)
    assert tinykv_client.get("email/ada") is None
    assert recipe.user_of(tinykv_client, used) == "grace"


@pytest.mark.parametrize("mode", ["serializable", "optimistic", "pessimistic"])
def test_former_holder_of_a_lease_cannot_write(tinykv_client, mode):
    recipe, client, lease = definitions("recipes.md", "acquire"), tinykv_client, "lease/report"
    assert recipe.acquire(client, lease, "old", SHORT_TTL)
    paused = client.begin(mode)
    old_token = recipe.check(paused, lease, "old")
    recipe.publish(paused, "old", "stale")

    # The deadline alone must stop the commit, before the lease has another holder.
    wait_for_expiry(client, lease)
    with pytest.raises(tinykv.ConflictError):
        paused.commit()
    assert client.get("report") is None

    outcomes = in_threads(lambda owner: recipe.acquire(client, lease, owner, 3600), "abcdefgh")
    [new] = [owner for owner, is_holder in zip("abcdefgh", outcomes, strict=False) if is_holder]
    assert recipe.acquire(client, lease, new, 3600)
    for call, arguments in [(recipe.renew, [3600]), (recipe.release, [])]:
        with pytest.raises(recipe.LeaseLostError):
            call(client, lease, "old", *arguments)

    recipe.renew(client, lease, new, 7200)
    assert client.ttl(lease) > 3600
    assert recipe.check(client, lease, new) > old_token
    recipe.release(client, lease, new)
    assert recipe.acquire(client, lease, "old", 3600)


def test_rate_limit_is_exact_and_ends_with_its_window(tinykv_client):
    is_allowed = definitions("recipes.md", "is_allowed").is_allowed
    assert sum(in_threads(lambda _: is_allowed(tinykv_client, "ada", 10, 3600), range(50))) == 10

    assert is_allowed(tinykv_client, "grace", 1, SHORT_TTL)
    assert not is_allowed(tinykv_client, "grace", 1, 3600)
    wait_for_expiry(tinykv_client, "rate/grace")
    assert is_allowed(tinykv_client, "grace", 1, 3600)


def test_index_matches_its_records_during_concurrent_moves(tinykv_client):
    recipe = definitions("recipes.md", "move")
    cities = ["Biel", "Biel/Bienne", "Zürich"]

    def move_and_compare(n):
        user = f"user/{n % 2}"
        recipe.move(tinykv_client, user, cities[n % 3])
        with tinykv_client.snapshot() as snapshot:
            indexed = [city for city in cities if user in recipe.users_in(snapshot, city)]
            assert indexed == [snapshot.get(f"city/{user}").decode()]

    in_threads(move_and_compare, range(48))
    assert tinykv_client.count(prefix="by-city/") == 2


def test_pages_are_one_snapshot_despite_writes_and_a_split(tinykv_client, tinykv_cluster):
    read_page = definitions("recipes.md", "read_page").read_page
    pairs = [(b"item/%d" % n, b"old") for n in range(6)]
    for pair in pairs:
        tinykv_client.put(*pair)

    first, cursor = read_page(tinykv_client, "item/", 3)
    tinykv_client.delete("item/3")
    tinykv_client.put("item/4", "new")
    tinykv_client.put("item/41", "new")
    tinykv_cluster.faults.split(tinykv.Key.txn("item/5"))
    assert (first, read_page(tinykv_client, "item/", 3, cursor)) == (pairs[:3], (pairs[3:], None))


@pytest.mark.tinykv(settings={"gc.life-time": "1s"})
def test_collected_cursor_and_token_have_their_own_error(tinykv_client):
    read_page, client = definitions("recipes.md", "read_page").read_page, tinykv_client
    for key in ("item/1", "item/2"):
        client.put(key, "")
    _, cursor = read_page(client, "item/", 1)

    wait_for_gc(client, lambda: read_page(client, "item/", 1, cursor))
    wait_for_gc(client, lambda: list(client.watch(since=cursor[0], once=True)))
    with pytest.raises(tinykv.HistoryCollectedError) as collected:
        read_page(client, "item/", 1, cursor)
    with pytest.raises(tinykv.RejectedError) as malformed:
        client.watch(since="nonsense")

    assert "retry" not in str(collected.value)
    assert type(malformed.value) is tinykv.RejectedError
    assert read_page(client, "item/", 2) == ([(b"item/1", b""), (b"item/2", b"")], None)
