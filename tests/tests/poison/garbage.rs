//! Corrupts a node's persistent state: its Redis keys and its files.

use std::fs;

use tidegate_tests::redis_server::RedisServer;

use super::{Fixture, rng::FuzzRng};

const PREFIX: &str = "tidegate:{0}";
/// The marker key's suffix. The store makes no decisions while the marker is corrupt.
pub(super) const MARKER: &str = "epoch";

/// Runs a command and returns the reply's strings, ignoring errors such as `WRONGTYPE`.
async fn run(redis: &RedisServer, words: &[&[u8]]) -> Vec<Vec<u8>> {
    redis.command(words).await.unwrap_or_default()
}

/// Corrupts a value. In text values, one field is replaced with a random number.
fn damage(rng: &mut FuzzRng, value: Vec<u8>) -> Vec<u8> {
    let Some(text) = str::from_utf8(&value).ok().filter(|text| text.contains(" |")) else {
        return rng.damage(value);
    };
    let mut words: Vec<_> = text.split(' ').map(String::from).collect();
    let at = rng.below(words.len());
    words[at] = rng.wide().to_string();
    words.join(" ").into()
}

impl Fixture {
    /// Corrupts the existing keys and all well-known keys, except the marker.
    pub(super) async fn damage_keys(&mut self) {
        let mut keys: Vec<String> =
            self.cluster.redis("eu").command(&["KEYS", "*"]).await.expect("it answers");
        keys.sort();
        let ends = keys.iter().map(|key| key.strip_prefix(PREFIX).expect("it is in the namespace"));
        for end in ends.filter(|end| *end != MARKER).chain(["events", "nodes", "secret", "clock"]) {
            self.damage_key(end).await;
        }
    }

    /// Changes a key's type or corrupts its contents.
    pub(super) async fn damage_key(&mut self, end: &str) {
        let redis = self.cluster.redis("eu");
        let rng = &mut self.rng;
        let key = format!("{PREFIX}{end}").into_bytes();
        let text =
            rng.pick(&["", "-1", "1e400", "nan", "18446744073709551616", "sixteen bytes..."]);
        let score = rng.pick(&["-inf", "-1e300", "-1", "0.5", "1e19", "inf"]).as_bytes();
        if rng.one_in(4) {
            run(redis, &[b"DEL", &key]).await;
            let command = rng.pick(&["SET", "LPUSH", "HSET"]);
            let words = [command.as_bytes(), &key, text.as_bytes(), text.as_bytes()];
            run(redis, &words[..if command == "SET" { 3 } else { 4 }]).await;
            return self.count("wrong types", 1);
        }
        // Only the commands for the key's type have an effect.
        let fields = run(redis, &[b"HGETALL", &key]).await;
        for [field, value] in fields.as_chunks().0 {
            run(redis, &[b"HSET", &key, field, &damage(rng, value.clone())]).await;
        }
        if let Ok(Some(value)) = redis.command::<Option<Vec<u8>>>(&["GET".as_bytes(), &key]).await {
            run(redis, &[b"SET", &key, &rng.damage(value)]).await;
        }
        for member in run(redis, &[b"ZRANGE", &key, b"0", b"0"]).await {
            run(redis, &[b"ZADD", &key, score, &member, score, &rng.damage(member.clone())]).await;
        }
        run(redis, &[b"ZADD", &key, score, text.as_bytes()]).await;
        self.count("damaged fields", fields.len() as u64 / 2);
    }

    /// The claim in the store's marker, if the marker is a hash that has one.
    pub(super) async fn claim(&self) -> Option<Vec<u8>> {
        let key = format!("{PREFIX}{MARKER}");
        self.cluster.redis("eu").command(&["HGET", &key, "claim"]).await.ok().flatten()
    }

    /// Deletes a key, as the node's error message tells operators to.
    pub(super) async fn remove_key(&self, end: &str) {
        run(self.cluster.redis("eu"), &[b"DEL", format!("{PREFIX}{end}").as_bytes()]).await;
    }

    /// Corrupts one of the cluster's files.
    pub(super) fn damage_file(&mut self, name: &str) {
        let path = self.cluster.site().home().join(name);
        let bytes = self.rng.damage(fs::read(&path).expect("the file is there"));
        fs::write(path, bytes).expect("a file can be written");
    }
}
