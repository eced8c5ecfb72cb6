"""Plays an incident on our workers and on hashed ones, and measures the lost working time.

    outcome = play(partial(scenes.bad_release, uptime_s=3), Setup(names="fixed", duration_s=180))
    assert outcome.ours.lost <= outcome.hashing.lost / 2

`python -m bench incidents` publishes the results, and its `--help` describes the model.
"""
