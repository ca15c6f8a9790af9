//! Buckets and logs when the store's clock, which drives record expiry, is stepped.

use super::*;

const ALGORITHMS: [&str; 3] = ["token-bucket", "leaky-bucket", "sliding-log"];

fn policies(algorithm: &str) -> PolicySet {
    let text = alloc::format!(
        "[[policy]]\nname = \"p\"\nkey = [\"api_key\"]\n[[policy.limit]]\nname = \"l\"\n\
         quota = 10\nwindow = \"1s\"\nalgorithm = \"{algorithm}\"\n"
    );
    PolicySet::parse(&text).expect("the policies are right")
}

#[test]
fn caller_within_limit_is_admitted_across_clock_steps() {
    for algorithm in ALGORITHMS {
        let mut world = World::new(&[0], &[0]);
        world.policies = policies(algorithm);
        world.settle();
        // A 20 s step forward expires every record. The node restores them from its cache.
        for off in [0, -20, 0, 20, 0, -36_000, 20, 19] {
            world.stores[0].off = off * SECOND as i64;
            for request in 0..25 {
                assert!(world.ask(0, "/any"), "{algorithm}, {off} s, request {request}");
                world.run(200 * MS);
            }
        }
    }
}
