//! Minimizes a failing run by removing items while it still fails.

/// Delta debugging: removes halves, then smaller parts, until no single item can be removed or `tries` is used up. `fails` is
/// never called with the original list.
pub fn shrink<T: Clone>(
    mut items: Vec<T>,
    tries: &mut usize,
    mut fails: impl FnMut(&[T]) -> bool,
) -> Vec<T> {
    let mut part = items.len().div_ceil(2);
    while part > 0 {
        let mut start = 0;
        let mut smaller = false;
        while start < items.len() {
            if *tries == 0 {
                return items;
            }
            *tries -= 1;
            let end = (start + part).min(items.len());
            let mut left = items.clone();
            left.drain(start..end);
            if fails(&left) {
                items = left;
                smaller = true;
            } else {
                start = end;
            }
        }
        part = match (part, smaller) {
            (1, false) => 0,
            (1, true) => 1,
            _ => part / 2,
        };
    }
    items
}

#[cfg(test)]
mod tests {
    use super::shrink;

    #[test]
    fn only_the_necessary_items_remain() {
        let mut tries = 10_000;
        let needed = [3, 500, 501];
        let left = shrink((0..1000).collect(), &mut tries, |items: &[i32]| {
            needed.iter().all(|item| items.contains(item))
        });
        assert_eq!(left, needed);
        assert!(tries > 9_000, "{tries} tries are left");
    }

    #[test]
    fn search_stops_when_the_budget_is_spent() {
        let mut tries = 3;
        let left = shrink((0..1000).collect(), &mut tries, |items: &[i32]| {
            items.contains(&0)
        });
        assert!(left.contains(&0));
        assert_eq!(tries, 0);
    }

    #[test]
    fn unconditional_failure_shrinks_to_an_empty_list() {
        assert!(shrink(vec![1, 2, 3], &mut 100, |_| true).is_empty());
    }
}
