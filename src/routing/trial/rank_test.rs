//! A one-sided Wilcoxon rank-sum test whose p-value is an upper bound, not an approximation.
//!
//! The usual normal approximation fails where the judge needs the test: at one in 100,000, with few
//! clients, and with most values tied at zero. The Chernoff bound holds everywhere. It is computed
//! from the exact moment generating function of a rank sum drawn without replacement.
//!
//! See Wilcoxon, "Individual Comparisons by Ranking Methods", 1945.

/// Rank sums that are fewer standard deviations above their mean are not examined: they would
/// hardly ever pass, and a p-value of 1 is always safe.
const DEVIATIONS_MIN: f64 = 2.5;

/// Multiples of the exponent that is best for a normal distribution. Each gives a valid bound.
const EXPONENTS: [f64; 6] = [0.25, 0.5, 1.0, 2.0, 4.0, 8.0];

/// Returns an upper bound on the probability that values drawn at random from both lists rank as
/// high as those in `chosen`.
pub(crate) fn p_value(chosen: &[f64], others: &[f64]) -> f64 {
    if chosen.is_empty() || others.is_empty() {
        return 1.0;
    }
    let (ranks, observed) = ranks(chosen, others);
    let drawn = chosen.len() as f64;
    let all = ranks.len() as f64;
    let squares: f64 = ranks.iter().map(|rank| (rank - 0.5).powi(2)).sum();
    let variance = drawn * (all - drawn) / (all * (all - 1.0)) * squares;
    let excess = observed - drawn / 2.0;
    if excess <= DEVIATIONS_MIN * variance.sqrt() {
        return 1.0;
    }
    let bounds = EXPONENTS.iter().map(|multiple| {
        let exponent = multiple * excess / variance;
        let factors = ranks
            .iter()
            .map(|rank| (exponent * (rank - observed / drawn)).exp());
        mean_product(factors, chosen.len())
    });
    // `min` skips a bound that has overflowed.
    bounds.fold(1.0, f64::min)
}

/// Returns all ranks, between 0 and 1 and the highest first, and the sum of those of `chosen`.
/// Equal values share the mean of their ranks.
fn ranks(chosen: &[f64], others: &[f64]) -> (Vec<f64>, f64) {
    let mut values: Vec<(f64, bool)> = chosen.iter().map(|value| (*value, true)).collect();
    values.extend(others.iter().map(|value| (*value, false)));
    values.sort_unstable_by(|a, b| b.0.total_cmp(&a.0));
    let mut ranks = Vec::with_capacity(values.len());
    let mut sum = 0.0;
    for tied in values.chunk_by(|a, b| a.0.total_cmp(&b.0).is_eq()) {
        let middle = ranks.len() as f64 + tied.len() as f64 / 2.0;
        let rank = 1.0 - middle / values.len() as f64;
        sum += rank * tied.iter().filter(|(_, is_chosen)| *is_chosen).count() as f64;
        ranks.resize(ranks.len() + tied.len(), rank);
    }
    (ranks, sum)
}

/// Returns the mean product of all ways to choose `count` factors. The largest factors must come
/// first, so that no product that ends above 1 underflows on the way.
fn mean_product(factors: impl Iterator<Item = f64>, count: usize) -> f64 {
    // The mean products of 0 to `count` of the factors seen so far.
    let mut means = vec![0.0; count + 1];
    means[0] = 1.0;
    for (seen, factor) in (1..).zip(factors) {
        for size in (1..=count.min(seen)).rev() {
            let with_factor = size as f64 / seen as f64;
            means[size] =
                (1.0 - with_factor) * means[size] + with_factor * factor * means[size - 1];
        }
    }
    means[count]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bound_is_never_below_the_exact_probability() {
        let distinct: Vec<f64> = (0..14).map(f64::from).collect();
        let tied: Vec<f64> = (0..14).map(|n| f64::from(n.max(9) / 2)).collect();
        for values in [distinct, tied] {
            let draws = (0_u32..1 << 14).filter(|draw| draw.count_ones() == 5);
            let results: Vec<(f64, f64)> = draws
                .map(|draw| {
                    let [chosen, others] = [1, 0].map(|bit| {
                        let taken = (0..14).filter(|at| draw >> at & 1 == bit);
                        taken.map(|at| values[at]).collect::<Vec<_>>()
                    });
                    (ranks(&chosen, &others).1, p_value(&chosen, &others))
                })
                .collect();
            let examined: Vec<_> = results.iter().filter(|(_, bound)| *bound < 1.0).collect();
            assert!(!examined.is_empty());
            for (sum, bound) in examined {
                let as_high = results.iter().filter(|(other, _)| *other > sum - 1e-9);
                let exact = as_high.count() as f64 / results.len() as f64;
                assert!(*bound > exact * 0.999, "{bound} < {exact}");
                assert!(*bound < exact * 10.0, "{bound} is far above {exact}");
            }
        }
    }

    #[test]
    fn equal_values_are_no_evidence() {
        assert!(p_value(&[0.0; 64], &[0.0; 576]) >= 1.0);
        assert!(p_value(&[], &[1.0]) >= 1.0);
    }

    #[test]
    fn clearest_difference_does_not_overflow() {
        let bound = p_value(&[1.0; 64], &[0.0; 576]);
        assert!(bound > 0.0 && bound < 1e-60, "{bound}");
    }
}
