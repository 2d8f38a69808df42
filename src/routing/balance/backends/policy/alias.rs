//! Weighted random choice in constant time (Walker's alias method, built as Vose does).
//!
//! The table has as many places as backends. Each place belongs to one backend, but random numbers
//! above its threshold select a second backend instead. One random number is enough for a draw: its
//! upper half selects the place, and its lower half is compared with the threshold. All numbers are
//! integers; a share is off by less than 2^-32.
//!
//! See Walker, "An Efficient Method for Generating Discrete Random Variables with General
//! Distributions", 1977, and Vose, "A Linear Algorithm for Generating Random Numbers with a Given
//! Distribution", 1991.

/// Backends to draw from, by weight.
pub(super) struct Alias(Box<[AliasSlot]>);

#[derive(Clone, Copy)]
struct AliasSlot {
    /// The backend that the place belongs to, and the one selected above the threshold.
    shared: [u32; 2],
    /// The first backend is selected if the lower half of the random number is below this.
    threshold: u64,
}

impl Alias {
    /// Creates a table that draws `indices[i]` in proportion to `weights[i]`, each above 0.
    pub(super) fn new(indices: &[u32], weights: &[u16]) -> Alias {
        let count = indices.len() as u64;
        let total: u64 = weights.iter().map(|weight| u64::from(*weight)).sum();
        // Weights times the number of places, so that a place is exactly full at `total`.
        let mut shares: Vec<u64> = weights.iter().map(|w| u64::from(*w) * count).collect();
        let mut small = Vec::new();
        let mut large = Vec::new();
        for (at, share) in shares.iter().enumerate() {
            if *share < total {
                small.push(at);
            } else {
                large.push(at);
            }
        }
        let mut places: Vec<AliasSlot> = indices
            .iter()
            .map(|index| AliasSlot {
                shared: [*index, *index],
                threshold: 1 << 32,
            })
            .collect();
        while let (Some(low), Some(high)) = (small.pop(), large.last().copied()) {
            places[low].shared[1] = indices[high];
            places[low].threshold = ((u128::from(shares[low]) << 32) / u128::from(total)) as u64;
            shares[high] -= total - shares[low];
            if shares[high] < total {
                large.pop();
                small.push(high);
            }
        }
        Alias(places.into())
    }

    /// Returns the backend for a random number.
    #[inline]
    pub(super) fn draw(&self, random: u64) -> Option<u32> {
        let place = self.0.get(below(random, self.0.len()))?;
        let other = random & u64::from(u32::MAX) >= place.threshold;
        // A table lookup, because a branch would be unpredictable.
        Some(place.shared[usize::from(other)])
    }

    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&*self.0)
    }
}

/// Returns a position below `count` from the upper half of a random number.
#[inline]
pub(super) fn below(random: u64, count: usize) -> usize {
    (((random >> 32) * count as u64) >> 32) as usize
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_places_add_up_to_the_weights(
            weights in proptest::collection::vec(1_u16..=u16::MAX, 1..200),
        ) {
            let indices: Vec<u32> = (0..weights.len() as u32).collect();
            let alias = Alias::new(&indices, &weights);
            let mut shares = vec![0.0; weights.len()];
            for place in &alias.0 {
                let own = place.threshold as f64 / 2.0_f64.powi(32);
                shares[place.shared[0] as usize] += own;
                shares[place.shared[1] as usize] += 1.0 - own;
            }
            let total: f64 = weights.iter().map(|weight| f64::from(*weight)).sum();
            for (share, weight) in shares.iter().zip(&weights) {
                let expected = f64::from(*weight) / total * weights.len() as f64;
                prop_assert!((share - expected).abs() < 1e-6, "{} {}", share, expected);
            }
        }
    }

    #[test]
    fn empty_table_draws_nothing() {
        assert_eq!(Alias::new(&[], &[]).draw(u64::MAX), None);
        assert_eq!(Alias::new(&[7], &[1]).draw(u64::MAX), Some(7));
    }
}
