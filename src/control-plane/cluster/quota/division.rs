//! Divides the slots of a limit among nodes.

/// Returns the slots of each node. Nodes that need few get what they need, and the others share the
/// rest equally. Slots that no node needs are divided equally, too. If there are fewer slots than
/// nodes, `turn` decides which of the nodes that need slots get one.
#[must_use]
pub fn divide(total: u32, needs: &[u32], turn: usize) -> Vec<u32> {
    let count = needs.len();
    let turn = if (total as usize) < count { turn } else { 0 };
    let needs: Vec<u32> = needs.iter().map(|need| (*need).min(total)).collect();
    let mut order: Vec<usize> = (0..count).collect();
    order.sort_by_key(|node| (needs[*node], (node + turn) % count));
    let mut slots = vec![0; count];
    let mut left = total;
    for is_needed in [true, false] {
        for (done, node) in order.iter().enumerate() {
            let part = left / (count - done) as u32;
            let more = if is_needed {
                part.min(needs[*node])
            } else {
                part
            };
            slots[*node] += more;
            left -= more;
        }
    }
    slots
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn small_needs_are_met_and_the_rest_is_shared() {
        assert_eq!(divide(12, &[0, 0, 0], 0), [4, 4, 4]);
        assert_eq!(divide(12, &[2, 100, 100], 0), [2, 5, 5]);
        assert_eq!(divide(12, &[1, 5, 0], 0), [3, 7, 2]);
        assert_eq!(divide(0, &[1, 5], 0), [0, 0]);
    }

    #[test]
    fn single_slot_goes_round_among_the_nodes_that_need_it() {
        let holders = (0..3).map(|turn| divide(1, &[0, 1, 9, 2], turn));
        let mut holders: Vec<Vec<u32>> = holders.collect();
        holders.sort();
        holders.dedup();
        assert_eq!(holders.len(), 3, "{holders:?}");
        assert!(holders.iter().all(|slots| slots[0] == 0));
    }

    proptest! {
        #[test]
        fn all_slots_are_assigned_and_nobody_lacks_what_another_has_in_excess(
            total in 0_u32..1000,
            needs in proptest::collection::vec(0_u32..500, 1..9),
            turn in 0_usize..9,
        ) {
            let slots = divide(total, &needs, turn);
            prop_assert_eq!(slots.iter().sum::<u32>(), total);
            let lacks = slots.iter().zip(&needs).any(|(slots, need)| slots < need);
            let exceeds = slots.iter().zip(&needs).any(|(slots, need)| slots > need);
            prop_assert!(!(lacks && exceeds), "{:?} for {:?}", slots, needs);
        }
    }
}
