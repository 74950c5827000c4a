//! Administration: users, their tokens and access keys, and the security mode. Passwords and tokens never leave the
//! client: it sends only what verifies them.

use super::Admin;
use highwater_protocol::{
    Error, ErrorKind, Result,
    api::{DescribeSecurity, ListUsers, SecurityDescription, UserList},
    sasl::{scram, signature, token},
    types::security::{
        AccessKey, AccessKeyId, ScramMechanism, SecurityChange, SecurityMode, Token, TokenId, UserName, Verifier,
    },
};
use std::{fmt, time::Duration};

/// A token that was just created. The cluster cannot show its text again.
#[derive(Clone)]
#[non_exhaustive]
pub struct CreatedToken {
    /// The id under which the token is listed and revoked.
    pub id: TokenId,
    /// The text to log in with.
    pub token: String,
    /// Time at which the token expires, in milliseconds since 1970.
    pub expires_at_ms: Option<u64>,
}

impl fmt::Debug for CreatedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreatedToken").field("id", &self.id).finish_non_exhaustive()
    }
}

/// An access key that was just created. No request shows its secret again.
#[derive(Clone)]
#[non_exhaustive]
pub struct CreatedAccessKey {
    /// The id, which RocketMQ's clients take as `accessKey`.
    pub id: AccessKeyId,
    /// The secret, which they take as `secretKey`.
    pub secret: String,
}

impl fmt::Debug for CreatedAccessKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CreatedAccessKey").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Admin {
    /// Returns the security mode, and the principal of this client.
    ///
    /// # Errors
    /// Fails if no node responds.
    pub async fn security(&self) -> Result<SecurityDescription> {
        Ok(self.client.cluster.query(DescribeSecurity {}).await?)
    }

    /// Sets whether the cluster applies its ACLs.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn set_security_mode(&self, mode: SecurityMode) -> Result<()> {
        self.alter_security(vec![SecurityChange::SetMode(mode)]).await
    }

    /// Returns the users that have a password or are disabled, and all tokens and access keys.
    ///
    /// # Errors
    /// Fails if no node responds, or the client may not describe the cluster.
    pub async fn users(&self) -> Result<UserList> {
        Ok(self.client.cluster.query(ListUsers {}).await?)
    }

    /// Sets a user's password for both SCRAM mechanisms, and creates the user if necessary. Connections that logged in
    /// with the previous password end. Hashing the password takes some milliseconds.
    ///
    /// # Errors
    /// Fails if the password is empty, or as [`alter_security`](Self::alter_security) does.
    pub async fn set_password(&self, user: &UserName, password: &str) -> Result<()> {
        if password.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, "the password is empty").with_advice("choose a long one"));
        }

        let change = |mechanism: &ScramMechanism| SecurityChange::SetCredential {
            user: user.clone(),
            credential: scram::credential_from_password(*mechanism, password),
        };
        self.alter_security(ScramMechanism::ALL.iter().map(change).collect()).await
    }

    /// Blocks or unblocks all logins of a user, including those by certificate and JWT. Blocking ends its connections.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn set_user_disabled(&self, user: &UserName, disabled: bool) -> Result<()> {
        self.alter_security(vec![SecurityChange::SetDisabled { user: user.clone(), disabled }]).await
    }

    /// Deletes a user's password, tokens and access keys, and ends the connections that logged in with them. Its ACLs
    /// and quotas remain, and a disabled user stays disabled.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn delete_user(&self, user: &UserName) -> Result<()> {
        self.alter_security(vec![SecurityChange::DeleteUser(user.clone())]).await
    }

    /// Creates a token with the rights of a user, which needs no password. Without a `lifetime`, the token is valid
    /// until it is revoked.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn create_token(
        &self,
        user: &UserName,
        lifetime: Option<Duration>,
        description: &str,
    ) -> Result<CreatedToken> {
        let now_ms = u128::from(self.client.host.now_ms().unsigned_abs());
        let expires_at_ms = lifetime.map(|lifetime| u64::try_from(now_ms + lifetime.as_millis()).unwrap_or(u64::MAX));
        let (id, text) = token::generate();

        let stored =
            Token { id, user: user.clone(), hash: token::hash(&text), expires_at_ms, description: description.into() };
        self.alter_security(vec![SecurityChange::CreateToken(stored)]).await?;
        Ok(CreatedToken { id, token: text, expires_at_ms })
    }

    /// Revokes a token, if it exists, and ends the connections that logged in with it.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn revoke_token(&self, id: TokenId) -> Result<()> {
        self.alter_security(vec![SecurityChange::RevokeToken(id)]).await
    }

    /// Creates an access key with the rights of a user, which needs no password. RocketMQ's clients sign their requests
    /// with it. Every node stores the secret, unencrypted.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn create_access_key(&self, user: &UserName, description: &str) -> Result<CreatedAccessKey> {
        let created = CreatedAccessKey { id: signature::generate_id(), secret: signature::generate_secret() };
        self.import_access_key(user, &created.id, &created.secret, description).await?;
        Ok(created)
    }

    /// Like [`create_access_key`](Self::create_access_key), for a key that applications have already.
    ///
    /// # Errors
    /// Fails if another key has this id, if the secret has fewer than 8 or more than 256 bytes, or as
    /// [`alter_security`](Self::alter_security) does.
    pub async fn import_access_key(
        &self,
        user: &UserName,
        id: &AccessKeyId,
        secret: &str,
        description: &str,
    ) -> Result<()> {
        let secret = Verifier(secret.into());
        let key = AccessKey { id: id.clone(), user: user.clone(), secret, description: description.into() };
        self.alter_security(vec![SecurityChange::CreateAccessKey(key)]).await
    }

    /// Revokes an access key, if it exists, and ends the connections that logged in with it.
    ///
    /// # Errors
    /// The same as for [`alter_security`](Self::alter_security).
    pub async fn revoke_access_key(&self, id: &AccessKeyId) -> Result<()> {
        self.alter_security(vec![SecurityChange::RevokeAccessKey(id.clone())]).await
    }
}
