//! The native protocol's page: message kinds, and the keys of their fields, from the source of `src/protocol/api`.

use super::page::{Declaration, assert_generated, assert_rows, between, declarations, files};
use highwater::api::Kind;

/// Types that are encoded as strings, which the page's table of types describes.
const STRING_TYPES: [&str; 3] = ["pub enum Principal {", "pub enum Host {", "pub struct ReplyAddress {"];
/// Doc comments that say no more than the name and type of their field. The page leaves them out.
const SELF_EVIDENT: [&str; 11] = [
    "Id of the topic.",
    "The topic's id.",
    "Name of the topic.",
    "Number of the partition.",
    "The partition's number.",
    "Name of the consumer group.",
    "Id of the member.",
    "Id of the node.",
    "The producer.",
    "The user.",
    "The operation.",
];

#[test]
fn wire_protocol_reference_page_matches_the_message_types_defined_in_code() {
    let sources = files("src/protocol/api", ".rs")
        .into_iter()
        .chain(["mod", "mirror", "state", "transaction"].map(|file| format!("src/protocol/types/{file}.rs")));
    let sources = sources.chain(files("src/protocol/types/security", ".rs"));
    let mut source: Vec<_> = sources.flat_map(|path| declarations(&path)).collect();
    for declaration in source.iter_mut().filter(|it| STRING_TYPES.contains(&it.line.as_str())) {
        declaration.line = "}".into();
    }
    let mut types: Vec<_> = Kind::ALL.iter().map(|kind| format!("{kind:?}")).collect();

    // Describing a type adds the types of its fields to the list.
    let mut descriptions = Vec::new();
    while let Some(name) = types.get(descriptions.len()).cloned() {
        let number = Kind::ALL.get(descriptions.len()).copied().map(describe_kind);
        let description = describe_type(&name, &source, &mut types);
        descriptions.push(format!("### {name}\n\n{}{description}\n", number.unwrap_or_default()));
    }

    let (messages, nested) = descriptions.split_at(Kind::ALL.len());
    assert_generated("native-protocol", &[messages.concat(), nested.concat()]);

    let requests = Kind::ALL.iter().zip(&types).filter(|(kind, _)| kind.is_operation());
    assert_rows("native-protocol", requests.map(|(_, name)| name.as_str()));
}

fn describe_kind(kind: Kind) -> String {
    let level =
        if kind.feature_level() > 0 { format!(", feature level {}", kind.feature_level()) } else { String::new() };
    format!("Kind {}{level}{}. ", kind as u8, if kind.is_administrative() { ", administrative" } else { "" })
}

/// Finds a struct or enum. Returns its declaration, and its fields or variants.
fn find_type<'a>(name: &str, source: &'a [Declaration]) -> Option<(&'a Declaration, Vec<&'a Declaration>)> {
    let starts = [format!("pub struct {name} {{"), format!("pub enum {name} {{")];
    let index = source.iter().position(|it| starts.iter().any(|start| it.line.starts_with(start)))?;

    let body = source[index + 1..].iter().take_while(|it| it.line.starts_with(' '));
    Some((&source[index], body.filter(|it| !it.line.trim().starts_with('}')).collect()))
}

/// Describes a struct or enum by its doc comment and a list of its fields or variants.
fn describe_type(name: &str, source: &[Declaration], types: &mut Vec<String>) -> String {
    let (declaration, members) =
        find_type(name, source).unwrap_or_else(|| panic!("{name} not found in src/protocol/api"));
    if members.is_empty() {
        return format!("{} No fields.\n", declaration.doc);
    }

    let is_enum = declaration.line.starts_with("pub enum");
    let mut text = format!("{}{}\n\n", declaration.doc, if is_enum { " Variants:" } else { "" });
    for member in members {
        let is_field_of_variant = is_enum && member.line.contains(": ");
        let indent = if is_field_of_variant { "  " } else { "" };
        text += &format!("{indent}- {}\n", describe_member(member, source, types));
    }
    text
}

/// Describes a field or variant: its key, name, type and doc comment.
fn describe_member(member: &Declaration, source: &[Declaration], types: &mut Vec<String>) -> String {
    let Declaration { line, doc, attributes } = member;
    let line = line.trim().trim_start_matches("pub ").trim_end_matches(',');
    let is_field = line.contains(": ");
    let (name, rust_type) =
        line.split_once(": ").unwrap_or_else(|| (line.split([' ', '(']).next().unwrap(), between(line, "(", ")")));
    let key = between(attributes, "rename = \"", "\"");

    let wire_type = if line.ends_with('{') { "map".to_owned() } else { describe_field_type(rust_type, source, types) };
    let notes = [
        (!wire_type.is_empty(), wire_type.as_str()),
        (is_field && !attributes.contains("default") && !rust_type.starts_with("Option<"), "required"),
        (attributes.contains("#[default]") || attributes.contains("other"), "default"),
        (attributes.contains("other"), "also for unknown keys"),
    ];
    let notes: Vec<&str> = notes.iter().filter(|(applies, _)| *applies).map(|(_, note)| *note).collect();

    let mut text = format!("`{}` **{name}**", if key.is_empty() { name } else { key });
    if !notes.is_empty() {
        text += &format!(" ({})", notes.join(", "));
    }
    if !doc.is_empty() && !SELF_EVIDENT.contains(&doc.as_str()) {
        text += &format!(": {doc}");
    }
    text
}

/// Translates a Rust type to the page's notation. Links the structs and enums in it, and adds new ones to `types`.
fn describe_field_type(rust_type: &str, source: &[Declaration], types: &mut Vec<String>) -> String {
    let mut text = String::new();
    for part in rust_type.split_inclusive(|c: char| !c.is_alphanumeric()) {
        let name = part.trim_end_matches(|c: char| !c.is_alphanumeric());
        text += &match name {
            "Vec" => "array of ".into(),
            "BTreeMap" => "map of ".into(),
            "Option" => "optional ".into(),
            "String" => "string".into(),
            "NonZeroU64" => "u64, not 0".into(),
            "Code" => "[Code](errors.md#error-codes)".into(),
            _ if find_type(name, source).is_some() => {
                if !types.iter().any(|known| known == name) {
                    types.push(name.into());
                }
                format!("[{name}](#{})", name.to_lowercase())
            }
            _ if name.starts_with(char::is_uppercase) => {
                assert_rows("native-protocol", [name]);
                name.to_owned()
            }
            _ => name.to_owned(),
        };
        text += part[name.len()..].trim_matches(['<', '>']);
    }
    text
}
