//! DescribeAcls, CreateAcls and DeleteAcls.

use super::{
    client::{Client, unexpected_response},
    error::{ApiError, ErrorCode},
    handler::SimpleHandler,
    security::{self, invalid_request},
    wire::{
        CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest,
        DescribeAclsResponse,
        create_acls_request::AclCreation,
        create_acls_response::AclCreationResult,
        delete_acls_request::DeleteAclsFilter,
        delete_acls_response::{DeleteAclsFilterResult, DeleteAclsMatchingAcl},
        describe_acls_response::{AclDescription, DescribeAclsResource},
        message,
    },
};
use highwater_broker::security::auth::Resource;
use highwater_protocol::{
    api::{ListAcls, Message},
    limits,
    types::security::{
        Acl, AclFilter, Effect, Operation, PatternFilter, PatternType, Principal, ResourceType, SecurityChange,
    },
};

/// Kafka's codes, in each of its ACL enums, for a value that the client does not know and for any value.
const UNKNOWN: i8 = 0;
const ANY: i8 = 1;
/// Kafka's codes for the pattern type of a filter.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

impl SimpleHandler for DescribeAclsRequest {
    async fn handle(self, client: &Client, _: i16) -> DescribeAclsResponse {
        let filter = message!(DeleteAclsFilter {
            resource_type_filter: self.resource_type_filter,
            resource_name_filter: self.resource_name_filter,
            pattern_type_filter: self.pattern_type_filter,
            principal_filter: self.principal_filter,
            host_filter: self.host_filter,
            operation: self.operation,
            permission_type: self.permission_type,
        });
        let mut acls = match list_acls(client).await.and_then(|mut all| take_matching(&mut all, &filter)) {
            Ok(acls) => acls,
            Err(error) => {
                let (error_code, error_message) = ApiError::to_fields(Some(error));
                return message!(DescribeAclsResponse { error_code, error_message });
            }
        };

        acls.sort_by(|a, b| pattern_of(a).cmp(&pattern_of(b)));
        let describe = |acl: &Acl| {
            message!(AclDescription {
                principal: acl.principal.to_string().into(),
                host: acl.host.to_string().into(),
                operation: acl.operation.code().cast_signed(),
                permission_type: acl.effect.code().cast_signed(),
            })
        };
        let resource = |acls: &[Acl]| {
            let (resource_type, pattern_type, name) = pattern_of(&acls[0]);
            let acls = acls.iter().map(describe).collect();
            message!(DescribeAclsResource { resource_type, resource_name: name.into(), pattern_type, acls })
        };
        let resources = acls.chunk_by(|a, b| pattern_of(a) == pattern_of(b)).map(resource).collect();
        message!(DescribeAclsResponse { resources, error_message: None })
    }
}

impl SimpleHandler for CreateAclsRequest {
    async fn handle(self, client: &Client, _: i16) -> CreateAclsResponse {
        let allowed = client.check(Operation::Alter, Resource::Cluster);
        let item = |creation: &AclCreation| -> security::Item {
            allowed.clone()?;
            Ok(vec![security::validated(SecurityChange::CreateAcl(to_acl(creation)?), ErrorCode::InvalidRequest)?])
        };
        let errors = security::apply(client, self.creations.iter().map(item).collect()).await;

        let result = |error| {
            let (error_code, error_message) = ApiError::to_fields(error);
            message!(AclCreationResult { error_code, error_message })
        };
        message!(CreateAclsResponse { results: errors.into_iter().map(result).collect() })
    }
}

impl SimpleHandler for DeleteAclsRequest {
    async fn handle(self, client: &Client, _: i16) -> DeleteAclsResponse {
        const FILTERS_MAX: usize = limits::SECURITY_CHANGES_MAX;
        let mut all = match client.check(Operation::Alter, Resource::Cluster) {
            Ok(()) if self.filters.len() > FILTERS_MAX => {
                Err(invalid_request(format!("too many filters in request (max {FILTERS_MAX})")))
            }
            Ok(()) => list_acls(client).await,
            Err(error) => Err(error),
        };
        // An ACL is reported for the first filter that matches it, which bounds the response.
        let matching = |filter| take_matching(all.as_mut().map_err(|error| error.clone())?, filter);
        let matched: Vec<Result<Vec<Acl>, ApiError>> = self.filters.iter().map(matching).collect();

        let deletions = |acls: Vec<Acl>| acls.into_iter().map(SecurityChange::DeleteAcl).collect();
        let errors = security::apply(client, matched.iter().map(|acls| acls.clone().map(deletions)).collect()).await;

        let result = |(acls, error): (Result<Vec<Acl>, ApiError>, Option<ApiError>)| {
            let deleted = acls.iter().flatten().filter(|_| error.is_none());
            let matching_acls = deleted.map(describe_deleted).collect();
            let (error_code, error_message) = ApiError::to_fields(error);
            message!(DeleteAclsFilterResult { error_code, error_message, matching_acls })
        };
        message!(DeleteAclsResponse { filter_results: matched.into_iter().zip(errors).map(result).collect() })
    }
}

async fn list_acls(client: &Client) -> Result<Vec<Acl>, ApiError> {
    match client.call_broker(ListAcls { filter: AclFilter::default() }).await.map_err(ApiError::for_cluster)? {
        Message::AclList(list) => Ok(list.acls),
        other => Err(ApiError::for_cluster(unexpected_response(&other))),
    }
}

/// Returns Kafka's codes for an ACL's resource type and pattern type, and its name.
fn pattern_of(acl: &Acl) -> (i8, i8, &str) {
    (acl.resource_type.code().cast_signed(), acl.pattern_type.code().cast_signed(), &acl.name)
}

fn describe_deleted(acl: &Acl) -> DeleteAclsMatchingAcl {
    let (resource_type, pattern_type, name) = pattern_of(acl);
    message!(DeleteAclsMatchingAcl {
        error_message: None,
        resource_type,
        resource_name: name.into(),
        pattern_type,
        principal: acl.principal.to_string().into(),
        host: acl.host.to_string().into(),
        operation: acl.operation.code().cast_signed(),
        permission_type: acl.effect.code().cast_signed(),
    })
}

/// Parses a principal in Kafka's notation, which always has a type.
fn to_principal(principal: &str) -> Option<Principal> {
    ["User:", "Group:"].iter().any(|kind| principal.starts_with(kind)).then(|| principal.parse().ok())?
}

fn to_acl(creation: &AclCreation) -> Result<Acl, ApiError> {
    let unsupported = |field: &str, code: i8| invalid_request(format!("unsupported {field} {code} in ACL"));
    let AclCreation { resource_type, resource_pattern_type, operation, permission_type, .. } = *creation;

    Ok(Acl {
        principal: to_principal(&creation.principal)
            .ok_or_else(|| invalid_request("invalid principal: expected User:NAME, User:* or Group:NAME"))?,
        resource_type: ResourceType::from_code(resource_type.cast_unsigned())
            .ok_or_else(|| unsupported("resource type", resource_type))?,
        pattern_type: PatternType::from_code(resource_pattern_type.cast_unsigned())
            .ok_or_else(|| unsupported("pattern type", resource_pattern_type))?,
        name: creation.resource_name.to_string(),
        operation: Operation::from_code(operation.cast_unsigned())
            .ok_or_else(|| unsupported("operation", operation))?,
        host: creation.host.parse().map_err(invalid_request)?,
        effect: Effect::from_code(permission_type.cast_unsigned())
            .ok_or_else(|| unsupported("permission type", permission_type))?,
    })
}

/// Removes the ACLs that match a filter from `acls`, and returns them.
fn take_matching(acls: &mut Vec<Acl>, filter: &DeleteAclsFilter) -> Result<Vec<Acl>, ApiError> {
    let pattern = match filter.pattern_type_filter {
        ANY => PatternFilter::Any,
        MATCH => PatternFilter::Match,
        LITERAL => PatternFilter::Literal,
        PREFIXED => PatternFilter::Prefixed,
        _ => return Err(invalid_request("unknown pattern type in ACL filter")),
    };
    if [filter.resource_type_filter, filter.operation, filter.permission_type].contains(&UNKNOWN) {
        return Err(invalid_request("unknown resource type, operation or permission type in ACL filter"));
    }

    let Some(filter) = to_filter(filter, pattern) else { return Ok(Vec::new()) };
    Ok(acls.extract_if(.., |acl| filter.matches(acl)).collect())
}

/// Converts a filter; `None` if it asks for a value that no ACL can have.
fn to_filter(filter: &DeleteAclsFilter, pattern: PatternFilter) -> Option<AclFilter> {
    fn field<T, U>(requested: Option<T>, convert: impl Fn(T) -> Option<U>) -> Option<Option<U>> {
        requested.map_or(Some(None), |value| convert(value).map(Some))
    }
    let code = |code: i8| (code != ANY).then_some(code.cast_unsigned());

    Some(AclFilter {
        principal: field(filter.principal_filter.as_deref(), to_principal)?,
        resource_type: field(code(filter.resource_type_filter), ResourceType::from_code)?,
        pattern,
        name: filter.resource_name_filter.as_deref().map(str::to_owned),
        operation: field(code(filter.operation), Operation::from_code)?,
        host: field(filter.host_filter.as_deref(), |host| host.parse().ok())?,
        effect: field(code(filter.permission_type), Effect::from_code)?,
    })
}
