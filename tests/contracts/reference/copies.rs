//! The page of what each copier carries.

use super::page::{assert_generated, row, table};
use highwater_protocol::copy::parts::{self, Carried};

#[test]
fn copies_page_is_current() {
    let mut text = table("State|Backup|Restore from a bucket|Mirror|Export");
    for part in parts::ALL {
        let [backup, bucket, mirror, export] = part.carried.map(|carried| match carried {
            Carried::Yes => "yes".into(),
            Carried::Except(exception) => format!("except {exception}"),
            Carried::No => "**no**".into(),
        });
        text += &row(&[part.name.trim_start_matches("the "), &backup, &bucket, &mirror, &export]);
    }
    assert_generated("copies", &[text]);
}
