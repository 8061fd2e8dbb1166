//! Operators on numbers: sums, moments, histograms, and estimates of the number of distinct
//! elements.

use num_traits::{CheckedAdd, Zero};
use twox_hash::XxHash3_64;

use crate::Row;
use crate::data::{Key, key_hash};
use crate::plan::job::JobError;
use crate::plan::rdd::Rdd;

/// Count, mean, variance, minimum and maximum of a set of numbers.
#[derive(Clone, Copy, Debug, PartialEq, Row)]
pub struct Stats {
    /// The number of values.
    pub count: u64,
    /// The mean of the values; 0 if there are none.
    pub mean: f64,
    /// The sum of squared distances from the mean.
    pub squares: f64,
    /// The minimum, or infinity if there are no values.
    pub min: f64,
    /// The maximum, or negative infinity if there are no values.
    pub max: f64,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            count: 0,
            mean: 0.0,
            squares: 0.0,
            min: f64::INFINITY,
            max: f64::NEG_INFINITY,
        }
    }
}

impl Stats {
    /// Adds one number, using Welford's algorithm.
    pub fn add(&mut self, value: f64) {
        self.count += 1;
        let delta = value - self.mean;
        self.mean += delta / self.count as f64;
        self.squares += delta * (value - self.mean);
        self.min = self.min.min(value);
        self.max = self.max.max(value);
    }

    /// Merges `other` into `self`, using the algorithm of Chan, Golub and `LeVeque`.
    pub fn merge(&mut self, other: Self) {
        let (own_count, other_count) = (self.count as f64, other.count as f64);
        let delta = other.mean - self.mean;
        self.count += other.count;
        if self.count > 0 {
            self.mean += delta * other_count / (own_count + other_count);
            self.squares +=
                other.squares + delta * delta * own_count * other_count / (own_count + other_count);
        }
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
    }

    /// Returns the sum of the values.
    pub fn sum(&self) -> f64 {
        self.mean * self.count as f64
    }

    /// Returns the population variance, or NaN if there are no values.
    pub fn variance(&self) -> f64 {
        self.squares / self.count as f64
    }

    /// Returns the sample variance, or NaN if there are fewer than two values.
    pub fn sample_variance(&self) -> f64 {
        if self.count < 2 {
            f64::NAN
        } else {
            self.squares / (self.count - 1) as f64
        }
    }

    /// Returns the standard deviation of the population.
    pub fn stdev(&self) -> f64 {
        self.variance().sqrt()
    }
}

impl<T: Row + Into<f64>> Rdd<T> {
    /// Returns count, mean, variance and extremes.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn stats(&self) -> Result<Stats, JobError> {
        self.aggregate(
            Stats::default(),
            |stats, value| stats.add(value.into()),
            |stats, other| stats.merge(other),
        )
    }

    /// Returns the sum as a float. For integers and decimals, see [`Self::checked_sum`].
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn sum(&self) -> Result<f64, JobError> {
        self.aggregate(
            0.0,
            |sum, value| *sum += value.into(),
            |sum, other| *sum += other,
        )
    }

    /// Returns the mean, or 0 if there are no elements.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn mean(&self) -> Result<f64, JobError> {
        Ok(self.stats()?.mean)
    }

    /// Returns the variance of the population.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn variance(&self) -> Result<f64, JobError> {
        Ok(self.stats()?.variance())
    }

    /// Returns the standard deviation of the population.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn stdev(&self) -> Result<f64, JobError> {
        Ok(self.stats()?.stdev())
    }

    /// Returns how many numbers are in each range between consecutive `bounds`. The last range
    /// includes its end.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    ///
    /// # Panics
    ///
    /// If `bounds` are not at least two strictly increasing numbers.
    pub fn histogram(&self, bounds: &[f64]) -> Result<Vec<u64>, JobError> {
        assert!(
            bounds.len() >= 2 && bounds.windows(2).all(|pair| pair[0] < pair[1]),
            "bounds ascend"
        );
        let bounds = self.context.send(bounds.to_vec());
        let last = bounds.len() - 2;
        self.trusting().aggregate(
            vec![0; bounds.len() - 1],
            move |counts: &mut Vec<u64>, value| {
                let value: f64 = value.into();
                let below = bounds.partition_point(|bound| *bound <= value);
                if below > 0 && value <= bounds[last + 1] {
                    counts[(below - 1).min(last)] += 1;
                }
            },
            |counts, other| counts.iter_mut().zip(other).for_each(|(a, b)| *a += b),
        )
    }
}

impl<T: Row + CheckedAdd + Zero> Rdd<T> {
    /// Returns the sum of integers or decimals in their own type, or `None` if the sum or a partial
    /// sum overflows.
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn checked_sum(&self) -> Result<Option<T>, JobError> {
        self.map(Some)
            .fold(Some(T::zero()), |a, b| a?.checked_add(&b?))
    }
}

impl<T: Key> Rdd<T> {
    /// Returns the approximate number of distinct elements (`HyperLogLog` with 4096 registers: 1.6
    /// % standard error).
    ///
    /// # Errors
    ///
    /// [`JobError`] if the job fails.
    pub fn count_approx_distinct(&self) -> Result<u64, JobError> {
        let registers = self.aggregate(
            vec![0u8; REGISTER_COUNT],
            |registers: &mut Vec<u8>, value| {
                let hash = XxHash3_64::oneshot(&key_hash(&value).to_le_bytes());
                let register =
                    usize::try_from(hash % REGISTER_COUNT as u64).expect("a small number");
                // The low 12 bits of the hash select the register, and the other 52 determine the
                // rank. A sentinel bit caps the rank if those bits are all zero.
                let rank = ((hash / REGISTER_COUNT as u64) | (1 << 52)).trailing_zeros() + 1;
                let rank = u8::try_from(rank).expect("at most 53");
                registers[register] = registers[register].max(rank);
            },
            |registers, other| {
                let both = registers.iter_mut().zip(other);
                both.for_each(|(a, b)| *a = b.max(*a));
            },
        )?;
        Ok(estimate_cardinality(&registers))
    }
}

/// Estimates the cardinality as in Flajolet, Fusy, Gandouet and Meunier 2007, figure 3. Small
/// cardinalities use linear counting.
fn estimate_cardinality(registers: &[u8]) -> u64 {
    let m = registers.len() as f64;
    let sum: f64 = registers
        .iter()
        .map(|rank| (-f64::from(*rank)).exp2())
        .sum();
    let raw = 0.7213 / (1.0 + 1.079 / m) * m * m / sum;
    let empty = registers.iter().filter(|rank| **rank == 0).count();
    let estimate = if raw <= 2.5 * m && empty > 0 {
        m * (m / empty as f64).ln()
    } else {
        raw
    };
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "positive and below 2^64"
    )]
    let rounded = estimate.round() as u64;
    rounded
}

const REGISTER_COUNT: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hyperloglog_uses_linear_counting_for_small_cardinalities() {
        // The first case uses linear counting, which gives 4096 ln 2. The other cases use the
        // paper's raw estimate with an alpha of 0.72111.
        for (empty, rank, expected) in [(2048, 1, 2_839), (0, 1, 5_907), (1, 2, 11_806)] {
            let mut registers = [rank; REGISTER_COUNT];
            registers[..empty].fill(0);
            assert_eq!(estimate_cardinality(&registers), expected);
        }
    }
}
