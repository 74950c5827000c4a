//! Locators that are text: `a,b:7420` and `highwater://a,b:7420?ca=ca.pem`.

use super::{Access, Target, invalid};
use highwater_protocol::{Result, limits, types::Address};
use std::{
    net::{Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

const SCHEME: &str = "highwater://";
const PARAMETERS_ADVICE: &str = "use the parameters ca, certificate, key, user, secret_file, token_file, \
                                 server_name and transport; keep secrets in files";

/// Parses a node's address for clients, `HOST` or `HOST:PORT`, into `host:port`.
pub fn parse_server_address(text: &str) -> Result<String, String> {
    let text = text.trim();
    let address: Address = match text.parse::<Ipv6Addr>() {
        Ok(ip) => SocketAddr::from((ip, limits::PORT_NATIVE)).into(),
        Err(_) if text.contains(':') && !text.ends_with(']') => text.parse()?,
        Err(_) => format!("{text}:{}", limits::PORT_NATIVE).parse()?,
    };
    if address.is_wildcard() {
        return Err(format!("{text} is a wildcard address; use the node's host name or IP address"));
    }
    Ok(address.to_string())
}

pub(super) fn parse_addresses(list: &str) -> Result<Vec<String>, String> {
    list.split(',').map(parse_server_address).collect()
}

/// Parses a URL, whose scheme is optional. Relative paths in it start at `directory`.
pub(super) fn parse(text: &str, directory: &Path) -> Result<Target> {
    let rest = text.strip_prefix(SCHEME).unwrap_or(text);
    let (hosts, query) = rest.split_once('?').unwrap_or((rest, ""));
    let hosts = hosts.strip_suffix('/').unwrap_or(hosts);

    // A password may contain `?`, which leaves its `@` among the parameters' names.
    let mut names = query.split('&').filter_map(|parameter| parameter.split('=').next());
    if hosts.contains('@') || names.any(|name| name.contains('@')) {
        let error = invalid("the cluster's URL must not contain a user name or password before `@`".into());
        return Err(error.with_advice("write highwater://HOST?user=NAME&secret_file=FILE"));
    }
    if hosts.contains('/') {
        return Err(invalid(format!("the cluster's URL must start with {SCHEME} and have no path")));
    }
    if hosts.is_empty() {
        return Err(invalid("no cluster specified: the list of addresses is empty".into()));
    }

    let mut target = Target::from_addresses(parse_addresses(hosts).map_err(invalid)?);
    let (ca, access) = parse_parameters(query, directory).map_err(|problem| {
        invalid(format!("invalid URL for the cluster at {hosts}: {problem}")).with_advice(PARAMETERS_ADVICE)
    })?;
    target.cluster.ca = ca.unwrap_or(target.cluster.ca);
    target.access = access;
    Ok(target)
}

/// Parses the query of a URL. Returns the file of the CAs, and the other parameters. Paths are relative to `directory`.
pub fn parse_parameters(query: &str, directory: &Path) -> Result<(Option<PathBuf>, Access), String> {
    let (mut ca, mut access) = (None, Access::default());
    let mut seen = Vec::new();
    for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
        let (name, value) = parameter.split_once('=').ok_or("a parameter lacks `=`")?;
        let value = percent_decode(value).filter(|value| !value.is_empty());
        let value = value.ok_or_else(|| format!("parameter {name} is empty or has an invalid % escape"))?;
        if seen.contains(&name) {
            return Err(format!("parameter {name} is given twice"));
        }
        seen.push(name);

        match name {
            "ca" => ca = Some(directory.join(value)),
            "certificate" => access.certificate = Some(directory.join(value)),
            "key" if value.contains("-----") => return Err("parameter key must be the path of a file".into()),
            "key" => access.key = Some(directory.join(value)),
            "user" => access.user = Some(value),
            "secret_file" => access.secret_file = Some(directory.join(value)),
            "token_file" => access.token_file = Some(directory.join(value)),
            "server_name" => access.server_name = Some(value),
            "transport" => access.transport = Some(value.parse()?),
            _ => return Err(format!("unknown parameter {name}")),
        }
    }
    check_pairs(&access)?;
    Ok((ca, access))
}

fn check_pairs(access: &Access) -> Result<(), &'static str> {
    if access.certificate.is_some() != access.key.is_some() {
        return Err("certificate and key must be given together");
    }
    if access.user.is_some() != access.secret_file.is_some() {
        return Err("user and secret_file must be given together");
    }
    if access.user.is_some() && access.token_file.is_some() {
        return Err("user and token_file exclude each other");
    }
    Ok(())
}

/// Prefixes the relative paths among a URL's parameters with `directory`.
pub(super) fn with_absolute_paths(url: &str, directory: &Path) -> String {
    let Some((hosts, query)) = url.split_once('?') else { return url.to_owned() };
    let directory = directory.to_string_lossy().replace('%', "%25").replace('&', "%26");
    let absolute = |parameter: &str| match parameter.split_once('=') {
        Some((name @ ("ca" | "certificate" | "key" | "secret_file" | "token_file"), path))
            if percent_decode(path).is_some_and(|path| Path::new(&path).is_relative()) =>
        {
            format!("{name}={directory}/{path}")
        }
        _ => parameter.to_owned(),
    };
    format!("{hosts}?{}", query.split('&').map(absolute).collect::<Vec<_>>().join("&"))
}

/// Decodes `%XX` escapes; `None` for a malformed escape, or a result that is not UTF-8.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = parts.next()?.as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).filter(|(digits, _)| !digits.starts_with('+'))?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(rest.as_bytes());
    }
    String::from_utf8(bytes).ok()
}
