//! A short soak test. `scripts/soak` runs long ones.

use std::time::Duration;

use tidegate_tests::soak::Soak;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_match_the_answers_to_clients_under_random_faults() {
    let soak = Soak { duration: Duration::from_secs(20), calm: Duration::ZERO, seed: 4 };
    let report = Box::pin(soak.run()).await;
    assert!(report.broken.is_empty(), "{report:#?}");
}
