//! The algorithms that a policy can name. To add one, extend `algorithm_kinds!` and follow the compiler errors.

use tidegate_model::algorithm::Bucket;

/// Generates the enum and its lists from one table, so that no list can miss a variant.
macro_rules! algorithm_kinds {
    ($($variant:ident = $name:literal,)+) => {
        /// An [`Algorithm`] without its parameters.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum AlgorithmKind {
            $(#[doc = concat!("`", $name, "`")] $variant,)+
        }

        impl AlgorithmKind {
            /// Every algorithm, in declaration order.
            pub const ALL: &[Self] = &[$(Self::$variant),+];
        }

        impl Algorithm {
            /// The names used in policy files and responses, in the order of [`AlgorithmKind::ALL`].
            pub const NAMES: [&str; AlgorithmKind::ALL.len()] = [$($name),+];

            /// The algorithm without its parameters.
            pub const fn kind(self) -> AlgorithmKind {
                match self {
                    $(Self::$variant { .. } => AlgorithmKind::$variant,)+
                }
            }
        }
    };
}

// Append only: the keys of ad hoc limits store the position.
algorithm_kinds! {
    FixedWindow = "fixed-window",
    SlidingWindow = "sliding-window",
    SlidingLog = "sliding-log",
    TokenBucket = "token-bucket",
    LeakyBucket = "leaky-bucket",
    Concurrency = "concurrency",
}

/// The algorithm of a limit; each is explained in its file under [`algorithm`](tidegate_model::algorithm).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Algorithm {
    /// At most the quota per aligned window.
    FixedWindow,
    /// At most the quota per sliding window, estimated from the current aligned window and the overlapping fraction of
    /// the previous one.
    SlidingWindow,
    /// At most the quota within any period of a window's length.
    SlidingLog,
    /// A bucket of tokens that refills at a steady rate, up to the burst size.
    TokenBucket(Bucket),
    /// A bucket that fills by the cost of requests and leaks at a steady rate.
    LeakyBucket(Bucket),
    /// At most the quota at a time. Each slot is held until it is released, or for at most one window length.
    Concurrency,
}

impl Algorithm {
    /// Looks up one of [`NAMES`](Self::NAMES). Returns `None` if the name is unknown, or needs a missing `bucket`.
    pub fn named(name: &str, bucket: Option<Bucket>) -> Option<Self> {
        let position = Self::NAMES.iter().position(|known| *known == name)?;
        Some(match AlgorithmKind::ALL[position] {
            AlgorithmKind::FixedWindow => Self::FixedWindow,
            AlgorithmKind::SlidingWindow => Self::SlidingWindow,
            AlgorithmKind::SlidingLog => Self::SlidingLog,
            AlgorithmKind::TokenBucket => Self::TokenBucket(bucket?),
            AlgorithmKind::LeakyBucket => Self::LeakyBucket(bucket?),
            AlgorithmKind::Concurrency => Self::Concurrency,
        })
    }

    /// The name used in policy files and responses.
    pub const fn as_str(self) -> &'static str {
        Self::NAMES[self.kind() as usize]
    }

    /// Whether per-window totals are its entire state, so that copying or refunding them restores or resets a caller.
    pub const fn is_window_counter(self) -> bool {
        match self {
            Self::FixedWindow | Self::SlidingWindow => true,
            Self::SlidingLog | Self::TokenBucket(_) | Self::LeakyBucket(_) | Self::Concurrency => {
                false
            }
        }
    }
}

/// Why a limit with this algorithm cannot be global, and what to use instead.
pub(super) fn regional_only_reason(algorithm: Algorithm) -> Option<&'static str> {
    Some(match algorithm {
        Algorithm::SlidingLog => {
            "a sliding-log cannot be global, since regions would have to exchange every request: write algorithm = \"sliding-window\""
        }
        Algorithm::Concurrency => {
            "a concurrency limit cannot be global, since requests end before other regions learn of them: divide the quota among the regions"
        }
        Algorithm::LeakyBucket(bucket) if bucket.shapes => {
            "a shaper cannot be global, since it needs one queue for all requests: leave it out"
        }
        Algorithm::FixedWindow
        | Algorithm::SlidingWindow
        | Algorithm::TokenBucket(_)
        | Algorithm::LeakyBucket(_) => return None,
    })
}
