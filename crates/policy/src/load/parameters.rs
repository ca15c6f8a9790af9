//! Validates path parameters, as in `/channels/{channel}/**`.

use alloc::{boxed::Box, vec::Vec};

use crate::{Policy, glob::parameter_name, routes::PathParameter};

/// Why a policy's path parameters are invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum ParameterError {
    #[error(
        "{{{name}}} must be the same segment of every route: move \"{pattern}\" to another policy"
    )]
    Misplaced { name: Box<str>, pattern: Box<str> },
    #[error(
        "{{{name}}} must not follow `**` or `?`, which can match a slash: write `*` for each segment"
    )]
    AfterWildcard { name: Box<str> },
}

/// Finds the path parameters that `key` and `labels` use. If the key uses none, labels remain attributes.
pub(super) fn bind(policy: &mut Policy) -> Result<(), ParameterError> {
    let routes =
        policy.definition.matches.iter().filter(|one| &*one.attribute == "route" && !one.negated);
    let patterns = routes.flat_map(|condition| condition.patterns.iter());
    let patterns: Vec<&str> =
        patterns.filter_map(|pattern| Some(pattern.glob()?.as_str())).collect();
    let find = |name: &str| patterns.iter().find_map(|pattern| position_in(pattern, name));
    if policy.key.iter().flatten().all(|name| find(name).is_none()) {
        return Ok(());
    }

    for name in policy.definition.key.iter().flatten().chain(&policy.definition.labels) {
        let Some(position) = find(name) else { continue };
        for pattern in &patterns {
            if position_in(pattern, name) != Some(position) {
                return Err(ParameterError::Misplaced {
                    name: name.clone(),
                    pattern: (*pattern).into(),
                });
            }
            if pattern.split('/').take(position).any(|one| one.contains("**") || one.contains('?'))
            {
                return Err(ParameterError::AfterWildcard { name: name.clone() });
            }
        }
        policy.parameters.push(PathParameter { name: name.clone(), position });
    }
    Ok(())
}

fn position_in(pattern: &str, name: &str) -> Option<usize> {
    pattern.split('/').position(|segment| parameter_name(segment) == Some(name))
}

#[cfg(test)]
mod tests {
    use alloc::format;

    use super::*;
    use crate::PolicySet;
    use tidegate_model::ids::Secret;

    fn parse(route: &str, key: &str) -> Option<Policy> {
        let text = format!(
            "[[policy]]\nname = 'p'\nmatch = {{ route = {route} }}\nkey = ['{key}']\nrequest_limits = true"
        );
        PolicySet::parse(&text).ok().map(|set| Policy::clone(&set.policies[0]))
    }

    #[test]
    fn path_segment_identifies_the_caller() {
        let policy = parse("'/c/{channel}/**'", "channel").unwrap();
        let caller = |route, channel| {
            let attributes = [("route", route), ("channel", channel)];
            assert!(policy.applies_to(&attributes));
            policy.caller(&Secret([1; 16]), &attributes)
        };
        assert_eq!(caller("/c/7", ""), caller("/c/7/pins", "forged"));
        assert_eq!(caller("/c/7", ""), caller("/c/{channel}", "7"));
        assert_ne!(caller("/c/7", ""), caller("/c/8", ""));
    }

    #[test]
    fn path_parameter_needs_a_fixed_position() {
        assert!(parse("'/**/{id}'", "id").is_none());
        assert!(parse("{ in = ['/a/{id}', '/a/b/{id}'] }", "id").is_none());
    }
}
