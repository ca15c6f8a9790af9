//! Fuzz targets, one per kind of untrusted input.
//!
//! Each panics only if an invariant is violated, never merely on malformed input. `fuzz/` wraps them as binaries, and a
//! regression test here replays the corpora.

use std::sync::LazyLock;

use rand::{SeedableRng, rngs::StdRng};
use tidegate_access_log::{Field, LogFormat, LogLine, LogLines};
use tidegate_cluster::{membership, transport};
use tidegate_core::{
    Hello,
    engine::{Engine, EngineSettings, StoreCall, StoreRequest, StoreResponse},
    ids::{Boot, Incarnation, NodeId, Secret, StoreEpoch},
    lock::OneThread,
    policy::PolicySet,
    store::RecordTable,
    store_guard::StoreFailure,
    time::{ClusterTime, Micros, MonoTime, StoreTime},
};
use tidegate_system::certs;
use tidegate_text::TextReader;

use crate::{api, config::NodeConfig};

/// A target's name, shared with its corpus directory, and its entry point.
pub type FuzzTarget = (&'static str, fn(&[u8]));

/// All fuzz targets.
pub const TARGETS: [FuzzTarget; 14] = [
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
    ("forwarded", forwarded),
    ("customers", customers),
    ("access_log", access_log),
];

/// A time at which the windows of the corpus are open.
const START: ClusterTime = ClusterTime(1_700_001_000_000_000);

fn incarnation(region: &str, node: &str, boot: u64) -> Incarnation {
    Incarnation { id: NodeId::new(region, node).expect("good names"), boot: Boot(boot) }
}

/// Delivers a frame twice each from a remote peer and a sibling, merging its changes into a small store and draining
/// the engine's replies.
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

/// A length-prefixed hello, as sent on the wire.
pub fn hello(bytes: &[u8]) {
    if let Some(hello) = transport::unpacked_hello(bytes) {
        assert_eq!(Hello::decode(&hello.encode()), Ok(hello));
    }
}

/// A membership message from a peer.
pub fn gossip(bytes: &[u8]) {
    membership::fuzz_message(bytes);
}

/// A DER-encoded certificate.
pub fn certificate(bytes: &[u8]) {
    let _ = certs::validity(bytes);
    if let Ok(subject) = certs::identity(bytes) {
        let node = subject.node.as_ref().map_or("any", |node| node.as_str());
        assert!(NodeId::new(subject.region.as_str(), node).is_ok_and(|id| subject.covers(&id)));
    }
}

/// An HTTP/1 request for the fast-path parser.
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

/// A node configuration file. Relative paths resolve against an empty directory.
pub fn config(bytes: &[u8]) {
    static EMPTY: LazyLock<tempfile::TempDir> =
        LazyLock::new(|| tempfile::tempdir().expect("a directory can be made"));
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Err(error) = NodeConfig::parse(text, EMPTY.path()) {
        assert!(!error.to_string().is_empty());
    }
}

/// A Redis reply to a transaction.
pub fn store_reply(bytes: &[u8]) {
    tidegate_store::fuzz_reply(bytes);
}

/// A client's `Forwarded` header, to which a proxy appends its own element.
pub fn forwarded(bytes: &[u8]) {
    api::http::fuzz_forwarded(bytes);
}

/// A customer directory's file, which also covers the decoding and the CSV reader that other files share.
pub fn customers(bytes: &[u8]) {
    crate::customers::fuzz_file(bytes);
}

/// An access log whose first line is its format.
pub fn access_log(bytes: &[u8]) {
    let (format, log) = bytes.split_at(bytes.iter().take_while(|byte| **byte != b'\n').count());
    let Ok(format) = String::from_utf8_lossy(format).parse::<LogFormat>() else { return };
    let fields = ["ip", "method", "route", "host", "api_key"].map(Field::usual);
    let time = |line: &LogLine<'_>| {
        fields.iter().for_each(|field| drop(field.read(line)));
        line.time(None)
    };

    let mut lines = LogLines::new(TextReader::new(log), format);
    while let Ok(Some(_)) = lines.next_with(time) {}
    let _ = lines.warning();
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        path::{Path, PathBuf},
    };

    use super::*;

    #[test]
    fn corpora_replay_without_panics() {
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

    /// Frames in an outdated format would be rejected immediately and be useless as seeds.
    #[test]
    fn the_corpus_has_frames_that_reach_the_store() {
        let frames = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz/corpus/frame");
        for name in ["own-use", "bucket", "entries", "calendar", "transfers"] {
            assert!(receive_frame(&fs::read(frames.join(name)).unwrap()) > 0, "{name}");
        }
    }

    #[test]
    fn every_target_has_a_binary() {
        let fuzz = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz");
        let manifest = fs::read_to_string(fuzz.join("Cargo.toml")).unwrap();
        for (name, _) in TARGETS {
            assert!(manifest.contains(&format!("name = \"{name}\"")), "{name}");
            assert!(fuzz.join(format!("fuzz_targets/{name}.rs")).is_file(), "{name}");
        }
    }
}
