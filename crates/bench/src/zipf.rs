//! Samples Zipf-distributed ranks using rejection-inversion (Hörmann and Derflinger, 1996).
//!
//! Rank `k` in `1..=n` has a probability proportional to `k^-s`. The integral of the continuous
//! function `x^-s` is easy to invert. The sampler picks a uniformly random value of that integral,
//! inverts the integral to get `x`, and rounds `x` to the nearest rank. Rounding gives each rank
//! slightly too much weight, so the sampler rejects a few values to compensate. No lookup table is
//! needed, so the cost is independent of `n`, at about 1.1 attempts per sample.
//!
//! Invariant: every sample is in `1..=n`. The exponent must be positive and not equal to 1.
//! Benchmarks conventionally use 0.99.

/// A Zipf distribution over the ranks `1..=n`.
#[derive(Clone, Debug)]
pub(crate) struct Zipf {
    n: f64,
    exponent: f64,
    /// The lower bound of the sampled area. The bound is chosen so that the area of rank 1 equals
    /// the weight of rank 1 exactly.
    area_first: f64,
    /// The upper bound of the sampled area, at the right edge of rank `n`.
    area_last: f64,
    /// A rank that exceeds the sampled `x` by at most this much is accepted without the full
    /// rejection test.
    shortcut: f64,
}

impl Zipf {
    /// Creates a distribution over `1..=n`. `n` must be at least 1, and `exponent` must be positive
    /// and not equal to 1.
    pub(crate) fn new(n: u64, exponent: f64) -> Zipf {
        assert!(n >= 1, "Zipf distribution needs at least one rank");
        assert!(
            exponent > 0.0 && (exponent - 1.0).abs() > 1e-6,
            "Zipf exponent must be positive and not 1, got {exponent}"
        );
        let n = n as f64;
        let mut zipf = Zipf { n, exponent, area_first: 0.0, area_last: 0.0, shortcut: 0.0 };
        zipf.area_first = zipf.area(1.5) - 1.0;
        zipf.area_last = zipf.area(n + 0.5);
        zipf.shortcut = 2.0 - zipf.area_inverse(zipf.area(2.5) - zipf.weight(2.0));
        zipf
    }

    /// Samples a rank.
    pub(crate) fn rank(&self, rng: &mut fastrand::Rng) -> u64 {
        loop {
            let point = self.area_last + rng.f64() * (self.area_first - self.area_last);
            let x = self.area_inverse(point);
            let rank = x.round().clamp(1.0, self.n);
            if rank - x <= self.shortcut || point >= self.area(rank + 0.5) - self.weight(rank) {
                return rank as u64;
            }
        }
    }

    /// Returns the unnormalised weight of rank `x`.
    fn weight(&self, x: f64) -> f64 {
        x.powf(-self.exponent)
    }

    /// Returns the integral of the weight function from 1 to `x`.
    fn area(&self, x: f64) -> f64 {
        (x.powf(1.0 - self.exponent) - 1.0) / (1.0 - self.exponent)
    }

    /// Returns the `x` at which the integral equals `area`.
    fn area_inverse(&self, area: f64) -> f64 {
        // Clamp the base to zero. For exponents above 1, rounding errors can make the base
        // negative.
        (1.0 + area * (1.0 - self.exponent)).max(0.0).powf(1.0 / (1.0 - self.exponent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes `samples` samples and returns the observed and expected count of each rank.
    fn observed_and_expected(n: u64, exponent: f64, samples: u64) -> (Vec<f64>, Vec<f64>) {
        let zipf = Zipf::new(n, exponent);
        let mut rng = fastrand::Rng::with_seed(7);
        let mut observed = vec![0.0; n as usize];
        for _ in 0..samples {
            observed[zipf.rank(&mut rng) as usize - 1] += 1.0;
        }
        let weights: Vec<f64> = (1..=n).map(|rank| (rank as f64).powf(-exponent)).collect();
        let sum: f64 = weights.iter().sum();
        (observed, weights.iter().map(|weight| weight / sum * samples as f64).collect())
    }

    #[test]
    fn samples_pass_chi_square_test() {
        for (n, exponent) in [(2, 0.99), (10, 0.99), (1000, 0.99), (100, 0.5), (100, 1.5)] {
            let (observed, expected) = observed_and_expected(n, exponent, 400_000);
            let chi_square: f64 =
                observed.iter().zip(&expected).map(|(o, e)| (o - e) * (o - e) / e).sum();
            // The chi-square mean equals the degrees of freedom, and the variance is twice the
            // mean. Allow five standard deviations.
            let freedom = (n - 1) as f64;
            let bound = freedom + 5.0 * (2.0 * freedom).sqrt() + 5.0;
            assert!(
                chi_square < bound,
                "n={n} s={exponent}: chi-square {chi_square:.1}, bound {bound:.1}"
            );
        }
    }

    #[test]
    fn chi_square_test_detects_wrong_exponent() {
        let (observed, _) = observed_and_expected(1000, 0.99, 400_000);
        let (_, expected) = observed_and_expected(1000, 0.95, 400_000);
        let chi_square: f64 =
            observed.iter().zip(&expected).map(|(o, e)| (o - e) * (o - e) / e).sum();
        assert!(chi_square > 1_500.0, "chi-square {chi_square:.1}");
    }

    #[test]
    fn ranks_stay_in_bounds() {
        let mut rng = fastrand::Rng::with_seed(1);
        for n in [1, 2, 3, 10_000_000] {
            let zipf = Zipf::new(n, 0.99);
            for _ in 0..10_000 {
                assert!((1..=n).contains(&zipf.rank(&mut rng)));
            }
        }
    }
}
