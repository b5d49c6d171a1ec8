//! Gives the variants of enums their own names in the `OpenAPI` document.
//!
//! Client generators number anonymous variants, and some fail to generate them.

use std::collections::BTreeMap;

use utoipa::openapi::{Components, Ref, RefOr, Schema};

/// Moves each inline variant to a schema named after its enum and its first field, such as `GetResultFound`.
pub(super) fn name_all(components: &mut Components) {
    let mut named = BTreeMap::new();
    for (name, schema) in &mut components.schemas {
        let RefOr::T(Schema::OneOf(variants)) = schema else {
            continue;
        };
        for variant in &mut variants.items {
            if let RefOr::T(Schema::Object(object)) = variant
                && let Some(field) = object.required.first()
            {
                let name = format!("{name}{}", pascal_case(field));
                let reference = Ref::from_schema_name(&name).into();
                named.insert(name, std::mem::replace(variant, reference));
            }
        }
    }
    components.schemas.extend(named);
}

fn pascal_case(field: &str) -> String {
    let words = field.split('_').filter_map(|word| word.split_at_checked(1));
    words
        .map(|(first, rest)| first.to_uppercase() + rest)
        .collect()
}
