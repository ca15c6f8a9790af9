//! API keys that come with an authentication scheme, as in `Bearer KEY`.
//!
//! Matching and overrides see the key alone. Counts and labels keep the scheme, because stored usage is hashed with it.

use alloc::{borrow::Cow, format};

/// The attribute with a caller's credential.
pub const API_KEY: &str = "api_key";
/// The scheme of most keys in the `Authorization` header.
pub const BEARER: &str = "Bearer";
/// The schemes that are followed by a plain key, in their usual spelling.
const SCHEMES: [&str; 4] = [BEARER, "Token", "ApiKey", "Api-Key"];

/// Splits a credential into its scheme, in the usual spelling, and its key. Without a scheme, all of it is the key.
#[inline]
pub fn split_credential(text: &str) -> (Option<&'static str>, &str) {
    let with_scheme = |scheme: &&'static str| {
        let is_word = matches!(text.as_bytes().get(scheme.len()), Some(b' ' | b'\t'));
        let (word, key) = text.split_at_checked(scheme.len()).filter(|_| is_word)?;
        word.eq_ignore_ascii_case(scheme).then(|| (Some(*scheme), key.trim_ascii()))
    };
    SCHEMES.iter().find_map(with_scheme).unwrap_or((None, text))
}

/// The text under which a credential is counted, whatever the case of its scheme and the spaces after it.
#[inline]
pub(crate) fn counted_credential(text: &str) -> Cow<'_, str> {
    match split_credential(text) {
        (Some(scheme), key) => format!("{scheme} {key}").into(),
        (None, _) => text.into(),
    }
}

/// The texts by which an operator may have named a credential: its key, as a bearer token, and as it is counted.
pub fn credential_forms(text: &str) -> impl Iterator<Item = Cow<'_, str>> {
    let (scheme, key) = split_credential(text);
    let schemes = [BEARER].into_iter().chain(scheme.filter(|scheme| *scheme != BEARER));
    [key.into()].into_iter().chain(schemes.map(move |scheme| format!("{scheme} {key}").into()))
}

#[cfg(test)]
mod tests {
    use alloc::{sync::Arc, vec::Vec};

    use tidegate_model::ids::{CallerHasher, Secret};

    use crate::{PolicySet, RuntimeOverride, Until};

    const SECRET: Secret = Secret([7; 16]);
    const FORMS: [&str; 4] = ["k", "Bearer k", "bEARER  k", "token k"];

    fn policies(named: &str) -> PolicySet {
        let text = alloc::format!(
            "[[policy]]\nname = 'api'\nkey = ['api_key']\nlabels = ['api_key']\n\
             limit = [{{ name = 'l', quota = 1, window = '1h' }}]\n\
             override = [{{ match.api_key = '{named}', quota.l = 9 }}]"
        );
        PolicySet::parse(&text).unwrap()
    }

    #[test]
    fn overrides_and_blocks_take_a_key_in_any_form() {
        for named in ["k", "Bearer k"] {
            let set = policies(named);
            let block = RuntimeOverride {
                selector: set.selector(&SECRET, "api_key", named),
                policy: None,
                block: true,
                tier: None,
                quotas: Vec::new(),
                is_raise: false,
                until: Until::NEVER,
                matches: Arc::default(),
            };
            let (set, _) = set.with_runtime_overrides(&SECRET, &[block.into()]);

            for (sent, expected) in
                FORMS.map(|it| (it, (9, 1))).into_iter().chain([("Bearer kk", (1, 0))])
            {
                let attributes = [("api_key", sent)];
                let quota = set.policies[0].applied_limits(&attributes)[0].quota;
                assert_eq!(
                    (quota, set.global_blocks(&attributes).len()),
                    expected,
                    "{named}, {sent}"
                );
            }
        }
    }

    #[test]
    fn a_key_is_counted_with_its_scheme_in_the_usual_spelling() {
        let set = policies("other");
        for (sent, counted) in FORMS.into_iter().zip(["k", "Bearer k", "Bearer k", "Token k"]) {
            let hasher = CallerHasher::new(&SECRET).part("api").part("api_key").part(counted);
            let attributes = [("api_key", sent)];
            assert_eq!(
                set.policies[0].caller(&SECRET, &attributes),
                hasher.finish().without_anchor()
            );
            assert!(set.policies[0].shown(&attributes).eq(attributes));
        }
    }
}
