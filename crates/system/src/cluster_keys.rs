//! A cluster's hash key, which never changes, and its secrets, which rotate.

use std::path::{Path, PathBuf};

use tidegate_core::ids::Secret;

use crate::secret::{ClusterSecret, SecretFileError};

/// The contents of `cluster.secret_file` and `cluster.hash_key_file`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterKeys {
    /// Hashes callers. Under another one, no stored usage would be found.
    pub hash_key: Secret,
    /// They authenticate nodes and reservation tokens. A node accepts all, and uses the first. Never empty.
    pub secrets: Vec<ClusterSecret>,
    secret_file: PathBuf,
    /// Without it, the only secret is also the hash key.
    hash_key_file: Option<PathBuf>,
}

/// The files cannot be used.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ClusterKeysError {
    #[error(transparent)]
    Secret(SecretFileError),
    #[error(transparent)]
    HashKey(SecretFileError),
    #[error(
        "the secret also hashes callers, so it cannot change or have a second line. To rotate it, first put the \
         present secret into a file of its own, name that in `cluster.hash_key_file`, and restart the node"
    )]
    SecretIsHashKey,
    #[error(
        "`cluster.hash_key_file` has changed, and no usage would be found under the new key: restore the file before \
         the node restarts"
    )]
    ChangedHashKey,
}

impl ClusterKeys {
    /// Reads the files.
    pub fn read(
        secret_file: &Path,
        hash_key_file: Option<&Path>,
    ) -> Result<Self, ClusterKeysError> {
        let secrets = ClusterSecret::read_list(secret_file).map_err(ClusterKeysError::Secret)?;
        let hash_key = match (hash_key_file, &secrets[..]) {
            (Some(file), _) => ClusterSecret::read(file).map_err(ClusterKeysError::HashKey)?.key,
            (None, [only]) => only.key,
            (None, _) => return Err(ClusterKeysError::SecretIsHashKey),
        };
        let hash_key_file = hash_key_file.map(PathBuf::from);
        Ok(Self { hash_key, secrets, secret_file: secret_file.into(), hash_key_file })
    }

    /// Reads the files again. Fails if the hash key would change.
    pub fn reread(&self) -> Result<Self, ClusterKeysError> {
        let new = Self::read(&self.secret_file, self.hash_key_file.as_deref())?;
        match self.hash_key_file {
            _ if new.hash_key == self.hash_key => Ok(new),
            Some(_) => Err(ClusterKeysError::ChangedHashKey),
            None => Err(ClusterKeysError::SecretIsHashKey),
        }
    }

    /// The files that were read.
    pub fn files(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.secret_file].into_iter().chain(&self.hash_key_file)
    }

    /// The key of each secret, for signatures and proofs.
    pub fn secret_keys(&self) -> Vec<Secret> {
        self.secrets.iter().map(|secret| secret.key).collect()
    }

    /// Whether the hash key has its own file, but would still let a node join.
    pub fn accepts_hash_key(&self) -> bool {
        self.hash_key_file.is_some() && self.secret_keys().contains(&self.hash_key)
    }
}
