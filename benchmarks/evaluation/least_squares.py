"""Linear least squares, for fitting the constants of a formula to measured points. Does no I/O."""

from collections.abc import Sequence


class Undetermined(Exception):
    """Raised when the points do not determine the constants uniquely."""


def fitted(rows: Sequence[Sequence[float]], values: Sequence[float]) -> list[float]:
    """Return the constants that minimize the sum of squared relative errors.

    Solves the normal equations by Gaussian elimination with partial pivoting.

    Args:
        rows: for each point, the factor of each constant.
        values: the measured value of each point. Must be positive.

    Raises:
        Undetermined: there are too few points, or they are too similar.
    """
    count = len(rows[0]) if rows else 0
    if not count or len(rows) < count:
        raise Undetermined(f"{len(rows)} points are too few for {count} constants")
    # Divide each row by its value, so that large and small measurements have the same weight.
    scaled = [[term / value for term in row] for row, value in zip(rows, values, strict=True)]
    # Normalize each column too: byte counts and constant terms differ by five orders of magnitude.
    sizes = [max(abs(row[column]) for row in scaled) or 1.0 for column in range(count)]
    terms = [[term / size for term, size in zip(row, sizes, strict=True)] for row in scaled]
    matrix = [
        [sum(row[one] * row[other] for row in terms) for other in range(count)] + [sum(row[one] for row in terms)]
        for one in range(count)
    ]
    return [value / size for value, size in zip(_solved(matrix), sizes, strict=True)]


def _solved(matrix: list[list[float]]) -> list[float]:
    count = len(matrix)
    for column in range(count):
        pivot = max(range(column, count), key=lambda row: abs(matrix[row][column]))
        if abs(matrix[pivot][column]) < 1e-12:
            raise Undetermined("the points are too similar to determine the constants")
        matrix[column], matrix[pivot] = matrix[pivot], matrix[column]
        for row in range(count):
            if row != column:
                factor = matrix[row][column] / matrix[column][column]
                matrix[row] = [one - factor * other for one, other in zip(matrix[row], matrix[column], strict=True)]
    return [matrix[row][count] / matrix[row][row] for row in range(count)]
