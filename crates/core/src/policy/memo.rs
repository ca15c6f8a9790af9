//! Values that are computed once from a policy, at their first use (memoisation).

use alloc::boxed::Box;
use core::{any::Any, fmt};

use once_cell::race::OnceBox;

use super::Policy;

/// A value that is computed once. Copies of a policy begin without it, and comparisons of policies ignore it.
pub(super) struct Memo<T>(OnceBox<T>);

/// A value of another crate for each limit of a policy.
pub(super) type LimitMemos = Memo<Box<[Memo<Box<dyn Any + Send + Sync>>]>>;

impl<T> Memo<T> {
    #[inline]
    pub(super) fn get_or_init(&self, compute: impl FnOnce() -> T) -> &T {
        self.0.get_or_init(|| Box::new(compute()))
    }
}

impl Policy {
    /// A value that depends only on the [limit](Self::limit) at `index`, such as its text in answers. The first call
    /// computes it, and it lives as long as the policy.
    ///
    /// # Panics
    ///
    /// If there is no such limit, or an earlier call has stored another type.
    #[inline]
    pub fn memo_of<T: Any + Send + Sync>(&self, index: usize, compute: impl FnOnce() -> T) -> &T {
        let all =
            self.limit_memos.get_or_init(|| self.all_limits().map(|_| Memo::default()).collect());
        let value = all[index].get_or_init(|| Box::new(compute()));
        value.downcast_ref().expect("a program stores one type for its limits")
    }
}

impl<T> Default for Memo<T> {
    fn default() -> Self {
        Self(OnceBox::new())
    }
}

impl<T> Clone for Memo<T> {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl<T> PartialEq for Memo<T> {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl<T> Eq for Memo<T> {}

impl<T> fmt::Debug for Memo<T> {
    /// The value may contain a secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memo")
    }
}

#[cfg(test)]
mod tests {
    use crate::policy::{Policy, PolicySet};

    #[test]
    fn each_quantity_of_a_limit_has_its_own_memo_and_a_copy_has_none() {
        let text = "[[policy]]\nname = 'p'\nkey = ['user']\ntier.gold.quantity.hourly = 9\n\
                    [[policy.limit]]\nname = 'hourly'\nquantity = 3\nwindow = '1h'\n";
        let policies = PolicySet::parse(text).unwrap();
        let policy = &*policies.policies[0];
        let memo = |policy: &Policy, tier, value: u8| {
            let index = policy.limits_for(&[("tier", tier)]).next().unwrap();
            *policy.memo_of(index, || value)
        };
        assert_eq!([memo(policy, "free", 1), memo(policy, "gold", 2)], [1, 2]);
        assert_eq!([memo(policy, "free", 3), memo(policy, "gold", 4)], [1, 2]);
        assert_eq!(memo(&policy.clone(), "gold", 5), 5);
    }
}
