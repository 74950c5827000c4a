"""Each case runs as a test at a small scale, and as a benchmark at its full scale."""

import pytest

SMALL_SCALE = 0.05


@pytest.fixture(params=["small", pytest.param("large", marks=pytest.mark.bench)])
def scale(request: pytest.FixtureRequest, effort: int) -> float:
    """The factor on all sizes."""
    return 1 if request.param == "large" else min(1, SMALL_SCALE * max(1, effort))
