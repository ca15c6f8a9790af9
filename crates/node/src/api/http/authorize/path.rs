//! Turns a URI into a route, according to the settings.

use std::borrow::Cow;

use tidegate_core::policy::path::{normalized, path_of};

use crate::config::IdentityConfig;

/// Returns the route for a path or full URL, normalized according to the settings.
pub(super) fn route_of<'a>(uri: &'a str, settings: &IdentityConfig) -> Cow<'a, str> {
    let path = path_of(uri);
    let path = if settings.decode_slashes && path.contains('%') {
        Cow::Owned(with_slashes_decoded(path))
    } else {
        Cow::Borrowed(path)
    };
    let route = match path {
        Cow::Borrowed(path) => normalized(path),
        Cow::Owned(path) => Cow::Owned(normalized(&path).into_owned()),
    };
    folded(route, settings)
}

pub(super) fn with_slashes_decoded(path: &str) -> String {
    path.replace("%2F", "/").replace("%2f", "/")
}

/// Converts a route to lower case, if the settings ignore case.
pub(super) fn folded<'a>(mut route: Cow<'a, str>, settings: &IdentityConfig) -> Cow<'a, str> {
    if settings.ignore_case && route.bytes().any(|byte| byte.is_ascii_uppercase()) {
        route.to_mut().make_ascii_lowercase();
    }
    route
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_slashes_only_if_configured() {
        let usual = IdentityConfig::default();
        assert_eq!(route_of("/%2Flogin", &usual), "/%2Flogin");
        let decoding = IdentityConfig { decode_slashes: true, ..usual };
        for written in ["/%2Flogin", "/x/..%2flogin", "/.%2Flogin", "/login"] {
            assert_eq!(route_of(written, &decoding), "/login", "{written}");
        }
        assert_eq!(route_of("/%252Flogin", &decoding), "/%252Flogin", "decoded once only");
    }

    #[test]
    fn case_matters_unless_a_setting_ignores_it() {
        let usual = IdentityConfig::default();
        assert_eq!(route_of("/Login/", &usual), "/Login/");
        let lax = IdentityConfig { ignore_case: true, ..usual };
        for (written, route) in
            [("/Login/", "/login/"), ("/login", "/login"), ("//", "/"), ("/A%2fb", "/a%2fb")]
        {
            assert_eq!(route_of(written, &lax), route, "{written}");
        }
    }
}
