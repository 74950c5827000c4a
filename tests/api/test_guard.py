"""Tests the guard on two versions of a small crate, which re-exports another as `highwater` does.

Each case is a module, in which `«old|new»` marks the difference. These tests also fail if a new rustdoc changes
its HTML so that the guard would overlook something.
"""

import copy
import re
import subprocess

import pytest

from api import snapshot
from api.rustdoc import Documentation

pytestmark = pytest.mark.short

MANY = ", ".join(f"V{number}" for number in range(20))
BREAKING = {
    "removed_function": "«pub fn f() {}|»",
    "removed_module": "«pub mod m {}|»",
    "removed_reexport": "pub mod m { pub struct S; } «pub use m::S;|»",
    "removed_namesake_of_module": "«pub mod f {}|» pub fn f() {}",
    "hidden_item": "«|#[doc(hidden)]» pub struct S;",
    "parameter": "pub fn f(a: «u8|u16») {}",
    "swapped_parameters": "pub fn f(«a|b»: u8, «b|a»: u8) {}",
    "result": "pub fn f() -> impl Sized «+ Send|» {}",
    "bound": "pub fn f<T: Clone «|+ Send»>(a: T) {}",
    "asyncness": "pub «|async» fn f() {}",
    "constness": "pub «const|» fn f() {}",
    "type_of_same_name": "pub mod a { pub struct S; } pub mod b { pub struct S(u8); } pub fn f(s: «a|b»::S) {}",
    "standard_type_of_same_name": "pub fn f(error: std::«io|fmt»::Error) {}",
    "constant_type": "pub const C: «u8|u16» = 1;",
    "alias": "pub type T = «u8|u16»;",
    "removed_method": "pub struct S; impl S { «pub|» fn f() {} }",
    "receiver": "pub struct S; impl S { pub fn f(&«|mut» self) {} }",
    "bound_of_impl": "pub struct S<T>(T); impl<T«|: Copy»> S<T> { pub fn f() {} }",
    "associated_constant": "pub struct S; impl S { pub const C: «u8|u16» = 1; }",
    "field_type": "#[non_exhaustive] pub struct S { pub f: fn(u8, u8) -> u8, pub a: «u8|u16» }",
    "new_field": "pub struct S { pub a: u8, «|pub b: u8» }",
    "first_private_field": "pub struct S { pub a: u8, «|b: u8» }",
    "new_tuple_field": "pub struct S(pub u8, «|u8»);",
    "non_exhaustive_struct": "«|#[non_exhaustive]» pub struct S { pub a: u8 }",
    "non_exhaustive_enum": "«|#[non_exhaustive]» pub enum E { A }",
    "non_exhaustive_variant": "pub enum E { «|#[non_exhaustive]» A { a: u8 } }",
    "new_variant": "pub enum E { A, «|B» }",
    "new_variant_of_long_enum": f"pub enum E {{ {MANY}, «|B» }}",
    "new_hidden_variant": "pub enum E { A, «|#[doc(hidden)] B» }",
    "order_of_variants": "pub enum E { «A, B|B, A» }",
    "removed_variant": "#[non_exhaustive] pub enum E { A, «B|» }",
    "new_field_of_variant": "#[non_exhaustive] pub enum E { A { a: u8, «|b: u8» } }",
    "discriminant": "pub enum E { A = «1|2» }",
    "new_required_method": "pub trait T { «|fn f(&self);» }",
    "new_required_type": "pub trait T { «|type A;» }",
    "removed_default": "pub trait T { fn f(&self) «{}|;» }",
    "provided_method": "pub trait T { fn f(&self, a: «u8|u16») {} }",
    "supertrait": "pub trait T «|: Send» {}",
    "dyn_compatibility": "pub trait T { «|fn f<A>(&self) {}» }",
    "removed_impl": "«#[derive(Clone)]|» pub struct S;",
    "removed_conversion": "pub struct S; «impl From<String> for S { fn from(_: String) -> S { S } }|»",
    "removed_foreign_impl": "pub trait T {} «impl T for u8 {}|»",
    "removed_blanket_impl": "pub trait T {} «impl<A: Copy> T for A {}|»",
    "associated_type": "pub trait T { type A; } pub struct S; impl T for S { type A = «u8|u16»; }",
    "deref_target": "pub struct S; impl S { pub fn f() {} }"
    "impl std::ops::Deref for S { type Target = [«u8|u16»]; fn deref(&self) -> &Self::Target { &[] } }",
    "lost_send": "pub struct S(«u8|std::sync::MutexGuard<'static, u8>»);",
    "lost_sync": "pub struct S(std::sync::mpsc::«Sender|Receiver»<u8>);",
}
ADDITIONS = {
    "function": "«|pub fn f() {}»",
    "published_module": "«#[doc(hidden)]|» pub mod m {}",
    "method": "pub struct S; «|impl S { pub fn f() {} }»",
    "derive": "«|#[derive(Clone)]» pub struct S;",
    "variant": f"#[non_exhaustive] pub enum E {{ A, «|{MANY}» }}",
    "field": "#[non_exhaustive] pub struct S { pub a: u8, «|pub b: u8, c: u8» }",
    "field_beside_private_one": "pub struct S { a: u8, «|pub b: u8» }",
    "field_of_variant": "pub enum E { #[non_exhaustive] A { a: u8, «|b: u8» } }",
    "method_with_default": "pub trait T { fn f(&self); «|fn g(&self) {}» }",
    "gained_send": "pub struct S(«*const u8|u8»);",
    "shorter_path": "pub mod m { pub struct S; } pub fn f(s: m::S) {} «|pub use m::S;»",
    "other_names": "pub struct S; pub fn f(s: S) {} «|pub use {S as A, S as Z};»",
    "first_path": "mod m { pub struct S; } pub fn f(s: m::S) {} «|pub use m::S;»",
}
INTERNAL = {
    "moved": "mod «a|b» { pub struct S; impl S { pub fn f() -> «S|Self» { S } } } pub use «a|b»::S;",
    "parameter_name": "pub fn f(«a|b»: u8, «c|_»: u8) {}",
    "place_of_bound": "pub fn f<T«: Copy|»>(a: T) «|where T: Copy» {}",
    "order_of_fields": "pub struct S { «pub a: u8, pub b: u8|pub b: u8, pub a: u8» }",
    "private_field": "pub struct S { a: u8, «|b: u8» }",
    "hidden_method": "pub struct S; impl S { «#[doc(hidden)] pub fn f() {}|» }",
    "impl_for_hidden_type": "pub trait T {} mod m { pub struct S; } «impl T for m::S {}|»",
    "order_of_auto_traits": "pub fn f(a: impl «Send + Sync|Sync + Send») {}",
    "constant_value": "pub const C: u8 = «1|1 + 1»;",
    "attributes": '«|#[doc = "# Fields"] #[must_use] #[deprecated]» pub struct S;',
}


def document(directory, version):
    """Documents the old (1) or the new (2) version of all cases. The inner crate's name differs too."""
    inner = f"inner{version}"
    source = "\n".join(f"pub mod {name} {{ {code} }}" for name, code in (BREAKING | ADDITIONS | INTERNAL).items())
    (directory / f"{inner}.rs").write_text(re.sub(r"«(.*?)\|(.*?)»", rf"\{version}", source))
    (directory / "facade.rs").write_text(f"pub use {inner}::*;")

    for command in (f"rustc {inner}.rs --emit=metadata", f"rustdoc facade.rs -L. --extern={inner}"):
        subprocess.run(
            [*command.split(), "--edition=2024", "--crate-type=lib", "-Awarnings"], cwd=directory, check=True
        )
    return Documentation(directory / "doc/facade")


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    return [document(tmp_path_factory.mktemp("crate"), version) for version in (1, 2)]


@pytest.fixture
def change(case, versions, tmp_path):
    """The snapshot of a case's old version, and the documentation of its new one."""
    old, new = map(copy.copy, versions)
    for version in (old, new):
        version.items = {path: lines for path, lines in version.items.items() if path.startswith(f"{case}::")}
    assert old.items or new.items

    file = tmp_path / "snapshot.txt"
    file.touch()
    snapshot.check(file, old, update=True)
    snapshot.check(file, old, update=False)
    return file, new


@pytest.mark.parametrize("case", BREAKING)
def test_breaking_change_fails_and_cannot_be_recorded(change):
    file, new = change
    before = file.read_text()
    for update in (False, True):
        with pytest.raises(AssertionError, match="removed or changed"):
            snapshot.check(file, new, update)
    assert file.read_text() == before


@pytest.mark.parametrize("case", ADDITIONS)
def test_addition_fails_until_it_is_recorded(change):
    file, new = change
    with pytest.raises(AssertionError, match=snapshot.UPDATE):
        snapshot.check(file, new, update=False)
    snapshot.check(file, new, update=True)
    snapshot.check(file, new, update=False)


@pytest.mark.parametrize("case", INTERNAL)
def test_internal_change_passes(change):
    snapshot.check(*change, update=False)


def test_methods_of_a_deref_target_are_not_listed(versions):
    assert [line for line in versions[0].api()["deref_target::S"] if "fn " in line] == ["fn f()"]


def test_deleted_snapshot_cannot_be_regenerated(versions, tmp_path):
    with pytest.raises(FileNotFoundError):
        snapshot.check(tmp_path / "snapshot.txt", versions[1], update=True)
