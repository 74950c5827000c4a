//! DescribeUserScramCredentials and AlterUserScramCredentials. The latter carries salted passwords, which are as secret
//! as passwords: they are turned into verifiers here, and go nowhere else.

use super::{
    client::{Client, unexpected_response},
    error::{ApiError, ErrorCode},
    handler::{SimpleHandler, dedup_by_key, duplicate_keys},
    security,
    wire::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse, DescribeUserScramCredentialsRequest,
        DescribeUserScramCredentialsResponse,
        alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        describe_user_scram_credentials_response::{CredentialInfo, DescribeUserScramCredentialsResult},
        message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{ListUsers, Message},
    sasl::scram::credential_from_salted,
    types::security::{Operation, ScramMechanism, SecurityChange, UserName},
};
use std::collections::BTreeMap;

/// The mechanisms and iteration counts of each user that has a password.
type Credentials = BTreeMap<String, Vec<(ScramMechanism, u32)>>;

impl SimpleHandler for DescribeUserScramCredentialsRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeUserScramCredentialsResponse {
        let credentials = match list_credentials(client).await {
            Ok(credentials) => credentials,
            Err(error) => {
                let (error_code, error_message) = ApiError::to_fields(Some(error));
                return message!(DescribeUserScramCredentialsResponse { error_code, error_message });
            }
        };

        let mut names: Vec<&str> = self.users.iter().flatten().map(|user| &*user.name).collect();
        if names.is_empty() {
            names.extend(credentials.keys().map(String::as_str));
        }
        let duplicates = duplicate_keys(names.iter().copied());

        let info = |(mechanism, iterations): &(ScramMechanism, u32)| {
            message!(CredentialInfo { mechanism: mechanism.code().cast_signed(), iterations: iterations.cast_signed() })
        };
        let result = |name: &str| {
            let found = match duplicates.contains(name) {
                true => Err(duplicate()),
                false => credentials.get(name).ok_or_else(not_found),
            };
            let credential_infos = found.iter().copied().flatten().map(info).collect();
            let (error_code, error_message) = ApiError::to_fields(found.err());
            let user = name.into();
            message!(DescribeUserScramCredentialsResult { user, error_code, error_message, credential_infos })
        };
        let results = dedup_by_key(names, |name| *name).into_iter().map(result).collect();
        message!(DescribeUserScramCredentialsResponse { results, error_message: None })
    }
}

impl SimpleHandler for AlterUserScramCredentialsRequest {
    async fn handle(self, client: &Client, _: i16) -> AlterUserScramCredentialsResponse {
        let existing = match client.check(Operation::Alter, Resource::Cluster) {
            Ok(()) => list_credentials(client).await,
            Err(error) => Err(error),
        };
        let existing = || existing.as_ref().map_err(ApiError::clone);
        let deletions = self
            .deletions
            .iter()
            .map(|it| ((&*it.name, it.mechanism), existing().and_then(|existing| to_deletion(it, existing))));
        let upsertions =
            self.upsertions.iter().map(|it| ((&*it.name, it.mechanism), existing().and_then(|_| to_upsertion(it))));
        let changes: Vec<_> = deletions.chain(upsertions).collect();
        let duplicates = duplicate_keys(changes.iter().map(|(key, _)| *key));

        // A user's changes succeed or fail together.
        let mut by_user: BTreeMap<&str, security::Item> = BTreeMap::new();
        for (key, change) in changes {
            let item = by_user.entry(key.0).or_insert(Ok(Vec::new()));
            match (item.as_mut(), change) {
                (Ok(_), Ok(_)) if duplicates.contains(&key) => *item = Err(duplicate()),
                (Ok(changes), Ok(change)) => changes.push(change),
                (Ok(_), Err(error)) => *item = Err(error),
                (Err(_), _) => {}
            }
        }

        let (users, items): (Vec<_>, Vec<_>) = by_user.into_iter().unzip();
        let result = |(user, error): (&str, _)| {
            let (error_code, error_message) = ApiError::to_fields(error);
            message!(AlterUserScramCredentialsResult { user: user.into(), error_code, error_message })
        };
        let results = users.into_iter().zip(security::apply(client, items).await).map(result).collect();
        message!(AlterUserScramCredentialsResponse { results })
    }
}

async fn list_credentials(client: &Client) -> Result<Credentials, ApiError> {
    let users = match client.call_broker(ListUsers {}).await.map_err(ApiError::for_cluster)? {
        Message::UserList(list) => list.users,
        other => return Err(ApiError::for_cluster(unexpected_response(&other))),
    };

    let mut credentials = Credentials::new();
    let with_password = users.into_iter().filter(|user| !user.credentials.is_empty());
    credentials.extend(with_password.map(|user| (user.name.as_str().to_owned(), user.credentials)));
    Ok(credentials)
}

fn duplicate() -> ApiError {
    ApiError(ErrorCode::DuplicateResource, "duplicate user in request".into())
}

fn not_found() -> ApiError {
    ApiError(ErrorCode::ResourceNotFound, "user has no such credential".into())
}

fn parse_user(name: &str, mechanism: i8) -> Result<(UserName, ScramMechanism), ApiError> {
    let user = name.parse().map_err(|error| ApiError(ErrorCode::UnacceptableCredential, format!("{error}")))?;
    let unsupported = || ApiError(ErrorCode::UnsupportedSaslMechanism, "unknown SCRAM mechanism".into());
    Ok((user, ScramMechanism::from_code(mechanism.cast_unsigned()).ok_or_else(unsupported)?))
}

fn to_deletion(deletion: &ScramCredentialDeletion, existing: &Credentials) -> Result<SecurityChange, ApiError> {
    let (user, mechanism) = parse_user(&deletion.name, deletion.mechanism)?;
    let exists = existing.get(user.as_str()).is_some_and(|credentials| credentials.iter().any(|it| it.0 == mechanism));
    exists.then_some(SecurityChange::DeleteCredential { user, mechanism }).ok_or_else(not_found)
}

fn to_upsertion(upsertion: &ScramCredentialUpsertion) -> Result<SecurityChange, ApiError> {
    let (user, mechanism) = parse_user(&upsertion.name, upsertion.mechanism)?;
    let iterations = u32::try_from(upsertion.iterations).unwrap_or(0);
    let credential = credential_from_salted(mechanism, iterations, &upsertion.salt, &upsertion.salted_password);
    security::validated(SecurityChange::SetCredential { user, credential }, ErrorCode::UnacceptableCredential)
}
