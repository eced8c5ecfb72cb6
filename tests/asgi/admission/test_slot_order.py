"""Which key gets the next slot. Each request takes a second, unless a test says otherwise."""

from shard_coordinator.asgi.admission.slot_order import Account, SlotOrder


def new_order(key_count):
    order = SlotOrder(charge_max_s=5.0)
    for _ in range(100):
        order.settle(Account(), 1.0, 1.0)
    return order, [begin_to_wait(order) for _ in range(key_count)]


def begin_to_wait(order):
    account = Account()
    order.open(account)
    order.add(account)
    return account


def serve(order, backlogged, may_begin=lambda _: True, seconds=lambda _: 1.0):
    account, charged_s = order.pop(may_begin)
    if account in backlogged:
        order.add(account)
    order.settle(account, charged_s, seconds(account))
    return account


def test_keys_get_equal_time_whatever_their_requests_take():
    order, (slow, quick) = new_order(2)
    seconds = {slow: 2.0, quick: 0.2}
    served = [serve(order, seconds, seconds=seconds.get) for _ in range(1100)]
    assert 90 <= served.count(slow) <= 110


def test_a_new_key_goes_before_the_second_request_of_a_backlogged_one():
    order, hot = new_order(3)
    for _ in range(100):
        for _ in range(7):
            serve(order, hot)
        new = begin_to_wait(order)
        assert new in [serve(order, hot) for _ in range(4)]


def test_a_stream_of_new_keys_does_not_shut_out_a_backlogged_one():
    order, (hot, *_) = new_order(10)
    served = []
    for _ in range(1000):
        served.append(serve(order, [hot]))
        if served[-1] is not hot:
            begin_to_wait(order)
    assert served.count(hot) > 50


def test_a_pause_earns_a_key_no_time():
    order, keys = new_order(2)
    for _ in range(100):
        assert serve(order, keys, lambda account: account is keys[0]) is keys[0]
    assert [serve(order, keys) for _ in range(10)].count(keys[1]) <= 6


def test_keys_that_stop_waiting_leave_nothing_behind():
    order, (hot,) = new_order(1)
    for _ in range(1000):
        order.discard(begin_to_wait(order))
    assert len(order._heap) <= 3
    assert (serve(order, []), order.pop(bool)) == (hot, None)
