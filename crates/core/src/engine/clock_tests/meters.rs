//! Buckets and logs of a region whose store's clock is set, and whose records expire by it.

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
fn a_caller_who_keeps_the_limit_is_admitted_while_the_stores_clock_is_set() {
    for algorithm in ALGORITHMS {
        let mut world = World::new(&[0], &[0]);
        world.policies = policies(algorithm);
        world.settle();
        // Forward by 20 s all records are over; the node's cache brings them back.
        for off in [0, -20, 0, 20, 0, -36_000, 20, 19] {
            world.stores[0].off = off * SECOND as i64;
            for request in 0..25 {
                assert!(world.ask(0, "/any"), "{algorithm}, {off} s, request {request}");
                world.run(200 * MS);
            }
        }
    }
}
