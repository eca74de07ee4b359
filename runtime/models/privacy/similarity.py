"""Normalised mean squared error, structural similarity, and distance correlation."""

from __future__ import annotations

import numpy as np

from drlctl.runtime.errors import InvalidInput

WINDOW = 11
"""Side of the Gaussian window in pixels.

SIGMA is its standard deviation, and K1 and K2 stabilise the quotients.

Source: Wang, Bovik, Sheikh, Simoncelli, "Image quality assessment: from error visibility to
structural similarity", IEEE Transactions on Image Processing 13(4), 2004, section III.C.
"""
SIGMA = 1.5
K1 = 0.01
K2 = 0.03


def nmse(originals: np.ndarray, guesses: np.ndarray, mean: np.ndarray) -> float:
    """The squared error of the guesses [N, ...], divided by that of `mean` [...].

    0 is perfect, and 1 (0 dB) is no better than the mean.

    Raises InvalidInput if the shapes differ, or if every original is equal to the mean.
    """
    _check_shapes(originals, guesses)
    error = np.mean((originals.astype(np.float64) - guesses) ** 2)
    variance = np.mean((originals.astype(np.float64) - mean) ** 2)
    if variance <= 0:
        raise InvalidInput(
            "every image is equal to the mean image, so there is nothing to reconstruct"
        )
    return float(error / variance)


def ssim(originals: np.ndarray, guesses: np.ndarray) -> float:
    """Mean structural similarity of images [N, C, H, W] with values in [0, 1]; 1 for equal images.

        SSIM = (2 mx my + c1) (2 cov + c2) / ((mx^2 + my^2 + c1) (vx + vy + c2)),   c = K^2

    Means m, variances v and the covariance are weighted by a Gaussian window, at every position
    where it is inside the image.
    Raises InvalidInput if the shapes differ, or if a side is shorter than the window.
    """
    _check_shapes(originals, guesses)
    if originals.ndim != 4 or min(originals.shape[2:]) < WINDOW:
        raise InvalidInput(
            f"SSIM needs images [N, C, H, W] of at least {WINDOW} pixels a side, got"
            f" {list(originals.shape)}"
        )

    x = originals.astype(np.float64)
    y = guesses.astype(np.float64)
    mean_x = _blur(x)
    mean_y = _blur(y)
    var_x = _blur(x * x) - mean_x**2
    var_y = _blur(y * y) - mean_y**2
    covariance = _blur(x * y) - mean_x * mean_y
    alike = (2 * mean_x * mean_y + K1**2) * (2 * covariance + K2**2)
    norm = (mean_x**2 + mean_y**2 + K1**2) * (var_x + var_y + K2**2)
    return float(np.mean(alike / norm))


def _blur(images: np.ndarray) -> np.ndarray:
    """[N, C, H, W] -> [N, C, H - WINDOW + 1, W - WINDOW + 1]"""
    # Slow to import, and profiles need only the distance correlation.
    from scipy.ndimage import gaussian_filter

    radius = WINDOW // 2
    return gaussian_filter(images, SIGMA, radius=radius, axes=(2, 3))[
        ..., radius:-radius, radius:-radius
    ]


def _check_shapes(originals: np.ndarray, guesses: np.ndarray) -> None:
    if originals.shape != guesses.shape or not len(originals):
        raise InvalidInput(
            f"images and guesses must be equally many and of one shape, got {originals.shape} and"
            f" {guesses.shape}"
        )


# ----------------------------------------------------------------
# Distance correlation, the measure of leakage at a cut.
#
# Source: Szekely, Rizzo, Bakirov, "Measuring and testing dependence by correlation of distances",
# Annals of Statistics 35(6), 2007, definitions 3 and 4 (the biased sample statistic).
# As a measure of leakage: Vepakomma et al., "NoPeek", ICDM Workshops 2020.


def distance_correlation(x: np.ndarray, y: np.ndarray) -> float:
    """Dependence of paired samples x [N, ...] and y [N, ...], in [0, 1].

        A = centred distances of x,  B = centred distances of y       [N, N]
        dCor^2 = mean(A B) / sqrt(mean(A A) mean(B B)),   0 if x or y is constant

    It is 1 exactly if y is x after translation, rotation, reflection and scaling. The statistic is
    biased: it is well above 0 for independent samples with small N or many dimensions. So compare
    only values with the same N. Raises ValueError unless x and y have the same N of at least 2.
    """
    if len(x) != len(y) or len(x) < 2:
        raise ValueError(
            f"distance correlation needs equally many samples of x and y, at least 2, got {len(x)}"
            f" and {len(y)}"
        )

    a = _compute_centred_distances(x)
    b = _compute_centred_distances(y)
    variances = np.mean(a * a) * np.mean(b * b)
    if variances <= 0:
        return 0.0

    squared = np.mean(a * b) / np.sqrt(variances)
    return float(np.sqrt(np.clip(squared, 0.0, 1.0)))


def _compute_centred_distances(x: np.ndarray) -> np.ndarray:
    """The Euclidean distances between samples, [N, N], doubly centred.

    The row means and column means are subtracted, and the mean of all is added.
    """
    flat = np.asarray(x, dtype=np.float64).reshape(len(x), -1)
    flat = flat - flat.mean(axis=0)
    gram = flat @ flat.T
    norms = np.diag(gram)
    distances = np.sqrt(np.maximum(norms[:, None] + norms[None, :] - 2 * gram, 0.0))
    means = distances.mean(axis=0)
    return distances - means[None, :] - means[:, None] + distances.mean()
