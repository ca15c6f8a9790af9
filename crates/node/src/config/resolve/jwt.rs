//! `[identity.jwt]`: client authentication with JWTs.

use jsonwebtoken::Algorithm;
use tidegate_limiter::config::{Resolver, raw::SpannedText};
use toml::Spanned;

use super::identity::HeaderPurpose;
use crate::{
    config::{AttributeClaim, JwtConfig, raw::JwtTable},
    jwt_algorithm::algorithm_named,
};

/// The attributes that come from a token: `user` from `sub`, unless the file names others.
pub(super) fn read_claims(
    resolver: &mut Resolver<'_>,
    raw: &JwtTable,
) -> Option<Vec<AttributeClaim>> {
    if raw.claims.is_empty() {
        return Some(vec![AttributeClaim { attribute: "user".into(), claim: "sub".into() }]);
    }
    let claims = raw.claims.iter().map(|(attribute, written)| {
        super::identity::check_attribute(resolver, "identity.jwt.claims", attribute, written)?;
        let claim = written.get_ref().clone();
        if claim.is_empty() {
            let field = format!("identity.jwt.claims.{attribute}");
            let message = "is empty: write the name of a claim, such as \"sub\"";
            return resolver.reject(&field, written, message);
        }
        Some(AttributeClaim { attribute: attribute.clone(), claim })
    });
    // All claims are read first, so that every problem is recorded.
    let claims: Vec<_> = claims.collect();
    claims.into_iter().collect()
}

/// Resolves the JWT settings, with the attributes in `claims`.
pub(super) fn read_jwt(
    resolver: &mut Resolver<'_>,
    raw: &Spanned<JwtTable>,
    claims: Option<Vec<AttributeClaim>>,
    in_use: &mut Vec<HeaderPurpose>,
) -> Option<JwtConfig> {
    let table = raw.get_ref();
    let location = raw.span();
    // A conflict of the default header is reported at the table.
    let usual =
        Spanned::new(location.clone(), resolver.text("identity.jwt.header", &None).into_inner());
    let header = table.header.as_ref().unwrap_or(&usual);
    let header = super::identity::read_header(
        resolver,
        "identity.jwt.header",
        header,
        "the client's token",
        in_use,
    );
    let keys = match &table.keys {
        Some(path) => resolver.path("identity.jwt.keys", path),
        None => {
            let message = "name a JWKS file, or a PEM file with a public key";
            resolver.missing("identity.jwt.keys", location, message)
        }
    };
    let algorithms = read_algorithms(resolver, &table.algorithms);
    Some(JwtConfig {
        header: header?,
        keys: keys?,
        algorithms: algorithms?,
        issuer: table.issuer.clone(),
        audience: table.audience.clone(),
        claims: claims?,
    })
}

fn read_algorithms(resolver: &mut Resolver<'_>, written: &[SpannedText]) -> Option<Vec<Algorithm>> {
    const EXPECTED: &str = "is not supported: write HS256, HS384, HS512, RS256, RS384, RS512, PS256, PS384, PS512, \
                            ES256, ES384, Ed25519 or EdDSA";
    let algorithms = written.iter().map(|name| {
        let algorithm = algorithm_named(name.get_ref());
        let algorithm = algorithm.ok_or_else(|| format!("{:?} {EXPECTED}", name.get_ref()));
        resolver.taken("identity.jwt.algorithms", name, algorithm)
    });
    // All names are read first, so that every problem is recorded.
    let algorithms: Vec<_> = algorithms.collect();
    algorithms.into_iter().collect()
}
