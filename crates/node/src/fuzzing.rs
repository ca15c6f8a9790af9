//! The targets of the fuzzers: one function for each kind of bytes that comes from outside.
//!
//! A function panics if an invariant is broken; malformed bytes alone are no reason. `fuzz/` makes a target of each. A
//! test here runs them over the corpora, so that bugs that were found stay fixed.

use std::sync::LazyLock;

use rand::{SeedableRng, rngs::StdRng};
use tidegate_cluster::{membership, transport};
use tidegate_core::{
    Hello,
    engine::{Engine, EngineSettings, StoreCall, StoreRequest, StoreResponse},
    guard::OneThread,
    ids::{Boot, Incarnation, NodeId, Secret, StoreEpoch},
    policy::PolicySet,
    store::RecordTable,
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};
use tidegate_system::certs;

use crate::{api, config::NodeConfig};

/// A name, which is also that of its corpus, and the function to run.
pub type FuzzTarget = (&'static str, fn(&[u8]));

/// All of them.
pub const TARGETS: [FuzzTarget; 11] = [
    ("frame", frame),
    ("hello", hello),
    ("gossip", gossip),
    ("certificate", certificate),
    ("request", request),
    ("check_body", check_body),
    ("batch_body", batch_body),
    ("query", query),
    ("policies", policies),
    ("config", config),
    ("store_reply", store_reply),
];

/// A time at which the windows of the corpus are open.
const START: ClusterTime = ClusterTime(1_700_001_000_000_000);

fn incarnation(region: &str, node: &str, boot: u64) -> Incarnation {
    Incarnation { id: NodeId::new(region, node).expect("good names"), boot: Boot(boot) }
}

/// A frame from a peer of another region and from a sibling, twice. Its changes are merged into a small store, and the
/// engine answers.
pub fn frame(bytes: &[u8]) {
    receive_frame(bytes);
}

/// Like [`frame`]. Returns how many changes the store has merged.
fn receive_frame(bytes: &[u8]) -> u64 {
    let settings = EngineSettings {
        shards: 2,
        max_cached: 1_000,
        strict_invariants: true,
        ..EngineSettings::new(incarnation("eu", "eu-0", 9))
    };
    let random = Box::new(StdRng::seed_from_u64(1));
    let engine: Engine<OneThread> =
        Engine::new(settings, MonoTime(0), START, random).expect("valid settings");
    let peers = [incarnation("us", "us-0", 1), incarnation("eu", "eu-1", 1)];
    let policies = PolicySet::default();
    let mut table = RecordTable::new(100, StoreEpoch(START.0));
    let mut now = MonoTime(1);
    for peer in &peers {
        engine.handle_connected(now, peer).expect("a new peer is taken");
    }
    for _ in 0..2 {
        for peer in &peers {
            let _ = engine.handle_frame(now, peer, bytes);
            while let Some(StoreCall { request, pending }) = engine.poll_store(&policies, now) {
                let response = match request {
                    StoreRequest::Command(command) => {
                        let reply = table.apply(&command, StoreTime(START.0 + now.0));
                        reply.map(StoreResponse::Command).map_err(|_| StoreFailure::Full)
                    }
                    // Frames reach the store only as commands.
                    StoreRequest::Shard(..) | StoreRequest::Page(_) => {
                        Err(StoreFailure::Unreachable)
                    }
                };
                engine.handle_store(&policies, now, pending, response);
            }
            now += Micros::from_millis(60);
            engine.handle_timeout(now);
            while let Some((_, frame)) = engine.poll_frame(now) {
                assert!(frame.len() <= tidegate_core::MAX_FRAME_BYTES);
            }
        }
    }
    let stats = engine.stats();
    assert!(stats.cached <= 1_000, "{stats:?}");
    let status = engine.status(now);
    assert!(status.broken.is_empty(), "{status:?}");
    assert!(engine.next_deadline(now) >= now);
    assert_eq!(status.quarantined.len(), std::iter::from_fn(|| engine.poll_quarantine()).count());
    status.merges.merged
}

/// A hello behind its length, as it is sent on the stream.
pub fn hello(bytes: &[u8]) {
    if let Some(hello) = transport::unpacked_hello(bytes) {
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
}

/// A membership message of a peer.
pub fn gossip(bytes: &[u8]) {
    membership::fuzz_message(bytes);
}

/// A certificate, DER.
pub fn certificate(bytes: &[u8]) {
    let _ = certs::validity(bytes);
    if let Ok(subject) = certs::identity(bytes) {
        let node = subject.node.as_ref().map_or("any", |node| node.as_str());
        assert!(NodeId::new(subject.region.as_str(), node).is_ok_and(|id| subject.covers(&id)));
    }
}

/// A request in HTTP/1, for the parser of the fast path.
pub fn request(bytes: &[u8]) {
    tidegate_listener::request::fuzz(bytes);
}

/// The body of `POST /v1/check`.
pub fn check_body(bytes: &[u8]) {
    api::http::fuzz_check(bytes);
}

/// The body of `POST /v1/check/batch`.
pub fn batch_body(bytes: &[u8]) {
    api::http::fuzz_batch(bytes);
}

/// The query of `GET /check`.
pub fn query(bytes: &[u8]) {
    if let Ok(text) = str::from_utf8(bytes) {
        api::http::fuzz_query(text);
    }
}

/// A policy file, and requests that match its policies.
pub fn policies(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    let policies = match PolicySet::parse(text) {
        Ok(policies) => policies,
        Err(errors) => {
            assert!(!errors.is_empty());
            assert!(errors.iter().all(|error| !error.to_string().is_empty()));
            return;
        }
    };
    let again = PolicySet::parse(text).expect("what was read once is read again");
    assert_eq!(policies.hash.to_string(), again.hash.to_string());
    let requests: [&[(&str, &str)]; 3] = [
        &[],
        &[("api_key", "k"), ("route", "/api/orders"), ("user", "u")],
        &[("route", "/a/**/*?\\/"), ("ip", "::1"), ("tenant", "t"), ("method", "GET")],
    ];
    for attributes in requests {
        for policy in policies.matching(attributes) {
            let caller = policy.caller(&Secret([1; 16]), attributes);
            assert_eq!(caller, policy.caller(&Secret([1; 16]), attributes));
        }
    }
}

/// A node's configuration file. Paths in it lead into an empty directory, unless they are absolute.
pub fn config(bytes: &[u8]) {
    static EMPTY: LazyLock<tempfile::TempDir> =
        LazyLock::new(|| tempfile::tempdir().expect("a directory can be made"));
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Err(error) = NodeConfig::parse(text, EMPTY.path()) {
        assert!(!error.to_string().is_empty());
    }
}

/// The answer of Redis to a step.
pub fn store_reply(bytes: &[u8]) {
    tidegate_store::fuzz_reply(bytes);
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        path::{Path, PathBuf},
    };

    use super::*;

    #[test]
    fn every_corpus_is_read_without_a_panic() {
        let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus");
        for (name, run) in TARGETS {
            let files = fs::read_dir(corpora.join(name)).unwrap();
            let files: Vec<PathBuf> = files.map(|file| file.unwrap().path()).collect();
            assert!(files.len() >= 3, "{name} has only {files:?}");
            for file in files {
                // Printed if the test panics.
                println!("{}", file.display());
                run(&fs::read(&file).unwrap());
            }
        }
    }

    /// Frames of an older format would be rejected at their first bytes, and leave the fuzzer without a start.
    #[test]
    fn the_corpus_has_frames_that_reach_the_store() {
        let frames = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/frame");
        for name in ["own-use", "bucket", "entries", "calendar", "transfers"] {
            assert!(receive_frame(&fs::read(frames.join(name)).unwrap()) > 0, "{name}");
        }
    }

    #[test]
    fn every_target_has_a_program() {
        let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz");
        let manifest = fs::read_to_string(fuzz.join("Cargo.toml")).unwrap();
        for (name, _) in TARGETS {
            assert!(manifest.contains(&format!("name = \"{name}\"")), "{name}");
            assert!(fuzz.join(format!("fuzz_targets/{name}.rs")).is_file(), "{name}");
        }
    }
}
