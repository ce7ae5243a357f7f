"""A pause waits for the requests under way, and ends with its last holder."""

import asyncio

from replica_manager.server.intake_pause import IntakePause


def test_a_pause_is_reported_only_when_no_request_is_open_and_ends_with_its_last_holder() -> None:
    async def scenario() -> None:
        events: list[str] = []
        open_counts = [0, 0, 1, 2]
        pause = IntakePause(open_counts.pop, events.append)
        first, second = pause.hold({}), pause.hold({})
        assert not pause.is_paused
        assert await anext(first) == {"was_paused": False}
        assert open_counts == [0]
        assert await anext(second) == {"was_paused": True}
        await first.aclose()
        assert pause.is_paused
        await second.aclose()
        assert not pause.is_paused
        assert events == ["intake_paused", "intake_resumed"]

    asyncio.run(scenario())
