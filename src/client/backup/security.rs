//! Backup and restore of a cluster's users, tokens, access keys, ACLs and quotas: what a mirror copies, in one
//! [`Envelope`]. The file holds secrets, so it is always encrypted.

use super::{
    BackupError, EncryptionKeys,
    file::Codec,
    manifest::{ENCRYPTED_VERSION, Envelope},
    reader::decrypt,
    writer::{sync, sync_directory},
};
use crate::{Admin, connection::pool::unexpected_response};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{Message, ReadMirrorSource},
    limits::SECURITY_CHANGES_MAX,
    types::{
        decode, encode,
        security::{Effect, Principal, SecurityChange, SecurityMode},
    },
};
use serde::{Deserialize, Serialize};
use std::{io, path::Path};
use tokio::{
    fs::{self, File},
    io::AsyncWriteExt as _,
};

/// The name from which the file's key is derived, whatever the file is called.
const NAME: &str = "security";

#[derive(Serialize, Deserialize)]
struct Saved {
    mode: SecurityMode,
    changes: Vec<SecurityChange>,
}

/// What a backup of users, ACLs and quotas holds, or what a restore has applied.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SecurityBackupSummary {
    /// Number of password verifiers, disabled users, tokens, access keys, ACLs and quotas.
    pub entries: usize,
    /// Security mode of the saved cluster. A restore does not set it.
    pub mode: SecurityMode,
    /// The entries that a restore has left out, each with the reason.
    pub skipped: Vec<String>,
}

impl Admin {
    /// Saves all users, tokens, access keys, ACLs and quotas to a new file, encrypted with the first key.
    ///
    /// # Errors
    /// Fails without a key, if the file exists or cannot be written, or if the client may not alter the cluster.
    pub async fn backup_security(&self, file: &Path, keys: &EncryptionKeys) -> Result<SecurityBackupSummary> {
        let Some(key_id) = keys.ids().next() else {
            return Err(Error::new(ErrorKind::Invalid, "a backup of users holds secrets").with_advice("specify a key"));
        };

        // No state has this version, so the response has all entries.
        let request = ReadMirrorSource { security_version: Some(u64::MAX), ..ReadMirrorSource::default() };
        let changes = match self.client().cluster.call_any_node(request).await?.1.message {
            Message::MirrorSource(source) => source.security.unwrap_or_default(),
            other => return Err(unexpected_response("the cluster", "ReadMirrorSource", &other).into()),
        };
        let saved = Saved { mode: self.security().await?.mode, changes };

        let encrypted = BASE64_STANDARD.encode(Codec::new(NAME, &Some((keys.clone(), key_id))).encode(&encode(&saved)));
        let envelope = Envelope { version: ENCRYPTED_VERSION, key_id: format!("{key_id:016x}"), encrypted };
        let json = serde_json::to_vec_pretty(&envelope).expect("encoding an envelope to memory cannot fail");
        write_new(file, &json).await.map_err(BackupError::io(file))?;
        Ok(SecurityBackupSummary { entries: saved.changes.len(), mode: saved.mode, skipped: Vec::new() })
    }

    /// Adds the entries of a [`backup_security`](Self::backup_security) file. They replace the passwords and quotas of
    /// the same users, except a password that the caller has. Nothing is deleted, and what was revoked since is valid
    /// again.
    ///
    /// # Errors
    /// Fails without a change if the file is damaged or its key is missing, and otherwise like
    /// [`alter_security`](Self::alter_security). Some entries may then be applied; the call is safe to repeat.
    pub async fn restore_security(&self, file: &Path, keys: &EncryptionKeys) -> Result<SecurityBackupSummary> {
        let Saved { mode, mut changes } = read(file, keys).await?;

        // Earlier releases and mirrors may have stored ACLs that would fail the whole request.
        let mut skipped = Vec::new();
        changes.retain(|change| {
            change.validate_request().map_err(|error| skipped.push(format!("{change}: {error}"))).is_ok()
        });

        // The caller would lose its login, and may not know its former password.
        if let Principal::User(caller) = self.security().await?.principal
            && self.users().await?.users.iter().any(|user| user.name == caller && !user.credentials.is_empty())
        {
            let count = changes.len();
            changes.retain(|change| !matches!(change, SecurityChange::SetCredential { user, .. } if *user == caller));
            skipped.extend((changes.len() < count).then(|| format!("the password of {caller}, who runs the restore")));
        }
        // An interrupted restore must not grant access without its restrictions.
        changes.sort_by_key(|change| match change {
            SecurityChange::SetDisabled { .. } => 0,
            SecurityChange::CreateAcl(acl) if acl.effect == Effect::Deny => 0,
            _ => 1,
        });

        for some in changes.chunks(SECURITY_CHANGES_MAX) {
            self.alter_security(some.to_vec()).await?;
        }
        Ok(SecurityBackupSummary { entries: changes.len(), mode, skipped })
    }
}

/// Writes a file durably. It never replaces one, which may be the only backup.
async fn write_new(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create_new(path).await?;
    let write = async {
        file.write_all(bytes).await?;
        sync(&mut file).await
    };
    if let Err(error) = write.await {
        let _ = fs::remove_file(path).await;
        return Err(error);
    }
    // The directory need not be readable.
    let _ = sync_directory(&path.with_file_name(".")).await;
    Ok(())
}

async fn read(path: &Path, keys: &EncryptionKeys) -> std::result::Result<Saved, BackupError> {
    let invalid = |reason: String| BackupError::damaged(path, format!("is not a backup of users: {reason}"));
    let json = fs::read(path).await.map_err(BackupError::io(path))?;
    let envelope: Envelope = serde_json::from_slice(&json).map_err(|error| invalid(error.to_string()))?;
    if envelope.version != ENCRYPTED_VERSION {
        return Err(BackupError::UnsupportedVersion { path: path.into(), version: envelope.version });
    }

    // The contents are one value, so a missing last frame fails here.
    let (_, contents) = decrypt(path, NAME, &envelope, keys)?;
    decode::<Saved>(&contents).map_err(|error| invalid(error.to_string()))
}
