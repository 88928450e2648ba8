//! Who a token is of, and what that user may do.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

const MIN_SECRET_BYTES: usize = 32;

/// What a user may do. Each entry is a whole name, or a prefix that ends in `/`; `/` alone is everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rights {
    /// The user: 1 to 512 bytes. Limits count by it, and procedures are told it.
    pub who: String,
    /// What may be read. Sets and maps are read before they are written.
    pub read: Vec<String>,
    /// What may be written.
    pub write: Vec<String>,
    /// Then the cache must show a new token.
    pub until: SystemTime,
}

/// Why a token is not accepted, and what to do. The cache is told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Denied(pub String);

/// Judges the tokens of caches. [`Jwt`] is one, and so is a function.
pub trait Gate: Send + Sync + 'static {
    /// The rights of a token. It is asked once for each connection, and must not block.
    ///
    /// # Errors
    /// [`Denied`].
    fn enter(&self, token: &str) -> Result<Rights, Denied>;
}

impl<F: Fn(&str) -> Result<Rights, Denied> + Send + Sync + 'static> Gate for F {
    fn enter(&self, token: &str) -> Result<Rights, Denied> {
        self(token)
    }
}

/// Bytes that are no key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// A secret that could be guessed.
    #[error("the secret has {0} bytes: give at least {MIN_SECRET_BYTES}, such as from `openssl rand -hex 32`")]
    Short(usize),
    /// Something that may be a public key in another form.
    #[error(
        "the key is neither PEM nor a secret of one line in ASCII: convert it, or make one with `openssl rand -hex 32`"
    )]
    Unknown,
    /// PEM of another kind.
    #[error("the PEM is no public key for RSA, ECDSA or Ed25519: give what `openssl pkey -pubout` prints")]
    NotPublic,
    /// A key that only verifies.
    #[error("only a secret signs here: for a public key, make tokens where its private key is")]
    NotSecret,
}

#[derive(Serialize, Deserialize)]
struct Claims {
    sub: String,
    exp: u64,
    #[serde(default)]
    read: Vec<String>,
    #[serde(default)]
    write: Vec<String>,
}

/// Signed JSON Web Tokens with the claims `sub`, `exp`, `read` and `write`.
#[derive(Clone, Default)]
pub struct Jwt {
    keys: Vec<DecodingKey>,
    audience: Option<String>,
}

impl std::fmt::Debug for Jwt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Jwt").field("audience", &self.audience).finish_non_exhaustive()
    }
}

fn has(key: &[u8], text: &[u8]) -> bool {
    key.windows(text.len()).any(|window| window == text)
}

/// The secret that a key is, without the white space around it. A public key must never pass for one, in whatever form: everybody
/// could sign with it.
fn secret(key: &[u8]) -> Result<&[u8], KeyError> {
    let is_text = |secret: &[u8]| secret.iter().all(|byte| matches!(byte, b' '..=b'~'));
    match key.strip_prefix("\u{feff}".as_bytes()).unwrap_or(key).trim_ascii() {
        _ if has(key, b"-----BEGIN") => Err(KeyError::NotSecret),
        secret if !is_text(secret) || secret.starts_with(b"{") || secret.starts_with(b"ssh-") => Err(KeyError::Unknown),
        secret if secret.len() < MIN_SECRET_BYTES => Err(KeyError::Short(secret.len())),
        secret => Ok(secret),
    }
}

impl Jwt {
    /// Accepts what one key has signed: a secret (HS256 and up), or a public key in PEM (RSA, ECDSA, Ed25519).
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn new(key: &[u8]) -> Result<Self, KeyError> {
        Self::default().key(key)
    }

    /// Accepts what another key has signed too, as while keys are changed.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn key(mut self, key: &[u8]) -> Result<Self, KeyError> {
        let decoding = match secret(key) {
            Err(KeyError::NotSecret) if has(key, b"PRIVATE KEY") => return Err(KeyError::NotPublic),
            Err(KeyError::NotSecret) => DecodingKey::from_rsa_pem(key)
                .or_else(|_| DecodingKey::from_ec_pem(key))
                .or_else(|_| DecodingKey::from_ed_pem(key)),
            secret => DecodingKey::from_secret(secret?),
        };
        self.keys.push(decoding.map_err(|_| KeyError::NotPublic)?);
        Ok(self)
    }

    /// Accepts only tokens whose `aud` names this. Without it, only those that have no `aud`.
    #[must_use]
    pub fn audience(mut self, audience: impl Into<String>) -> Self {
        self.audience = Some(audience.into());
        self
    }

    /// Makes a token with a secret.
    ///
    /// # Errors
    /// [`KeyError`].
    pub fn sign(key: &[u8], rights: &Rights) -> Result<String, KeyError> {
        let exp = rights.until.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let claims = Claims { sub: rights.who.clone(), exp, read: rights.read.clone(), write: rights.write.clone() };
        let token = EncodingKey::from_secret(secret(key)?)
            .and_then(|key| jsonwebtoken::encode(&Header::default(), &claims, &key));
        token.map_err(|_| KeyError::NotSecret)
    }

    fn validation(&self, algorithm: Algorithm) -> Validation {
        let mut validation = Validation::new(algorithm);
        (validation.leeway, validation.validate_nbf) = (0, true);
        if let Some(audience) = &self.audience {
            validation.set_audience(&[audience]);
            validation.set_required_spec_claims(&["exp", "aud"]);
        }
        validation
    }
}

impl Gate for Jwt {
    fn enter(&self, token: &str) -> Result<Rights, Denied> {
        let denied = |why: &dyn std::fmt::Display| Denied(format!("the token {why}"));
        let header =
            jsonwebtoken::decode_header(token.trim()).map_err(|_| denied(&"is no signed JWT: give the cache one"))?;
        // A key verifies only the algorithms of its own family.
        for key in self.keys.iter().filter(|key| key.family().algorithms().contains(&header.alg)) {
            let claims: Claims = match jsonwebtoken::decode(token.trim(), key, &self.validation(header.alg)) {
                Ok(data) => data.claims,
                Err(error) => match error.kind() {
                    ErrorKind::ExpiredSignature => return Err(denied(&"has expired: get a new one")),
                    ErrorKind::ImmatureSignature => return Err(denied(&"is not valid yet: check the clocks")),
                    ErrorKind::InvalidAudience => {
                        return Err(denied(&"is for another audience: get one for this site"));
                    }
                    ErrorKind::Json(_) | ErrorKind::MissingRequiredClaim(_) => {
                        return Err(denied(&format!(
                            "lacks a claim ({error}): it needs `sub` and `exp`, and lists as `read` and `write`"
                        )));
                    }
                    _ => continue,
                },
            };
            let until = UNIX_EPOCH + Duration::from_secs(claims.exp.min(u64::from(u32::MAX) << 4));
            return Ok(Rights { who: claims.sub, read: claims.read, write: claims.write, until });
        }
        Err(denied(&"is not signed with a key of this site: get one that is"))
    }
}
