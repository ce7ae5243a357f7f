"""Distributes a fixed total over a number of slots, exactly and with little memory."""

from collections.abc import Sequence
from random import Random


def proportional(total: int, weights: Sequence[int]) -> list[int]:
    """Split `total` in proportion to `weights`, by the largest remainder method. The parts sum to `total`."""
    weight_total = sum(weights)
    parts = [total * weight // weight_total for weight in weights]
    remainders = [total * weight % weight_total for weight in weights]
    by_remainder = sorted(range(len(weights)), key=lambda index: (-remainders[index], index))
    for index in by_remainder[: total - sum(parts)]:
        parts[index] += 1
    return parts


def spread(random: Random, total: int, places: int, most: int) -> bytearray:
    """Return `places` random counts that sum to `total`. Each is at most `most`, which must be below 256.

    The counts are drawn uniformly from 0 to twice the mean, and then adjusted by one at random until the sum is exact.
    """
    assert 0 <= total <= places * most, "the total must be between 0 and places * most"
    if not places:
        return bytearray()
    widest = min(most, round(2 * total / places))
    counts = bytearray(random.choices(range(widest + 1), k=places))
    missing = total - sum(counts)
    step = 1 if missing > 0 else -1
    while missing:
        place = random.randrange(places)
        if 0 <= counts[place] + step <= most:
            counts[place] += step
            missing -= step
    return counts


def flags(random: Random, places: int, share: float) -> bytearray:
    """Return `places` bytes, of which exactly the fraction `share` (rounded) are 1, at random positions."""
    marked = round(places * share)
    chosen = bytearray(b"\1" * marked + b"\0" * (places - marked))
    random.shuffle(chosen)
    return chosen
