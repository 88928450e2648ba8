//! Keys that verify tokens: secrets, public keys in PEM, and JSON Web Key Sets (RFC 7517).

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use encoding_rs::UTF_8;
use jsonwebtoken::{Algorithm, AlgorithmFamily, DecodingKey};
use serde::Deserialize;
use serde_json::Value;

use super::chain;
use super::token::{self, Token, quoted};

const MIN_SECRET_BYTES: usize = 32;
/// A token without `kid` is tried against every key of a set.
const MAX_SET_KEYS: usize = 256;
const RSA_MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;
const PEM_BEGIN: &str = "-----BEGIN";

/// Why a key, or a source of keys, cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum KeyError {
    /// A secret that is short enough to be guessed, with its length.
    #[error("the secret has {0} bytes: give at least {MIN_SECRET_BYTES}, such as from `openssl rand -hex 32`")]
    Short(usize),
    /// Bytes that may be a public key in another format.
    #[error(
        "the key is neither PEM nor a secret of one line in ASCII: convert it, or make one with `openssl rand -hex \
         32`. For a JSON Web Key Set use --jwks"
    )]
    Unknown,
    /// PEM that holds something other than a supported public key.
    #[error("the PEM is not a public key for RSA, ECDSA or Ed25519: give what `openssl pkey -pubout` prints")]
    NotPublic,
    /// A public key where a secret is needed.
    #[error("only a secret can sign here: for a public key, make tokens where its private key is")]
    NotSecret,
    /// A source of keys is unusable.
    #[error("{name}: {why}")]
    Source {
        /// Its path or URL, if it has one.
        name: String,
        /// The cause, and what to do.
        why: String,
    },
}

pub(super) struct Key {
    id: Option<String>,
    /// The only algorithm that the key may be used with. Otherwise any of its family may.
    algorithm: Option<Algorithm>,
    decoding: DecodingKey,
}

impl Key {
    fn new(decoding: DecodingKey) -> Result<Self, String> {
        let unsupported = |curve| format!("{curve} is not supported (RSA, P-256, P-384 and Ed25519 are)");
        let length = decoding.try_get_as_bytes().map_or(0, <[u8]>::len);
        let algorithm = match (decoding.family(), length) {
            (AlgorithmFamily::Hmac | AlgorithmFamily::Rsa, _) => None,
            // A point is compressed or not.
            (AlgorithmFamily::Ec, 33 | 65) => Some(Algorithm::ES256),
            (AlgorithmFamily::Ec, 49 | 97) => Some(Algorithm::ES384),
            (AlgorithmFamily::Ec, 67 | 133) => return Err(unsupported("the curve P-521 (ES512)")),
            (AlgorithmFamily::Ed, 32) => Some(Algorithm::EdDSA),
            _ => return Err(unsupported("the key's curve")),
        };
        // This fails only if the point is not on the curve, as with secp256k1, which has the length of P-256.
        if algorithm.is_some_and(|algorithm| jsonwebtoken::crypto::verify("", b"", &decoding, algorithm).is_err()) {
            return Err(unsupported("the key's curve, perhaps secp256k1 or Brainpool,"));
        }
        Ok(Self { id: None, algorithm, decoding })
    }

    pub(super) fn id(&self) -> Option<&str> {
        self.id.as_deref()
    }

    pub(super) fn is_named_by(&self, token: &Token<'_>) -> bool {
        self.id.is_some() && self.id == token.key_id
    }

    /// The key decides the algorithm, so a token cannot have a public key used as a secret.
    fn allows(&self, algorithm: Algorithm) -> bool {
        self.decoding.family() == algorithm.family() && self.algorithm.is_none_or(|only| only == algorithm)
    }

    /// Whether the token's header permits this key.
    pub(super) fn matches(&self, token: &Token<'_>) -> bool {
        self.allows(token.algorithm) && (self.id.is_none() || token.key_id.is_none() || self.is_named_by(token))
    }

    pub(super) fn verifies(&self, token: &Token<'_>) -> bool {
        self.matches(token)
            && jsonwebtoken::crypto::verify(token.signature, token.message.as_bytes(), &self.decoding, token.algorithm)
                .unwrap_or(false)
    }
}

/// The secret without surrounding whitespace. A public key in any format is refused, since anyone could sign with it.
pub(super) fn secret(key: &[u8]) -> Result<Vec<u8>, KeyError> {
    // Invalid bytes become a character that is not printable.
    let (text, ..) = UTF_8.decode(key);
    let secret = text.as_bytes().trim_ascii();
    let is_printable = secret.iter().all(|byte| matches!(byte, b' '..=b'~'));
    if text.contains(PEM_BEGIN) {
        Err(KeyError::NotSecret)
    } else if !is_printable || secret.starts_with(b"{") || secret.starts_with(b"ssh-") {
        Err(KeyError::Unknown)
    } else if secret.len() < MIN_SECRET_BYTES {
        Err(KeyError::Short(secret.len()))
    } else {
        Ok(secret.to_vec())
    }
}

pub(super) fn parse_secret_or_pem(bytes: &[u8]) -> Result<KeySet, KeyError> {
    match secret(bytes) {
        Ok(secret) => {
            let key = DecodingKey::from_secret(&secret).ok().and_then(|decoding| Key::new(decoding).ok());
            Ok(KeySet { keys: vec![key.ok_or(KeyError::Unknown)?], skipped: Vec::new() })
        }
        Err(KeyError::NotSecret) => parse_pems(&UTF_8.decode(bytes).0),
        Err(error) => Err(error),
    }
}

/// The first block must be a public key or a certificate. The result may have no usable key.
fn parse_pems(text: &str) -> Result<KeySet, KeyError> {
    let blocks: Vec<String> = text.split(PEM_BEGIN).skip(1).map(|block| format!("{PEM_BEGIN}{block}")).collect();
    if text.contains("PRIVATE KEY") || blocks.first().and_then(|block| parse_pem(block)).is_none() {
        return Err(KeyError::NotPublic);
    }
    let mut set = KeySet { keys: Vec::new(), skipped: Vec::new() };
    for (index, block) in blocks.iter().enumerate() {
        let key = if index > 0 && chain::is_issuer(block, &blocks[index - 1]) {
            Err("it is the CA of the certificate before it: to trust it too, give it in a file of its own".to_owned())
        } else {
            parse_pem(block).ok_or_else(|| KeyError::NotPublic.to_string()).and_then(Key::new)
        };
        match key {
            Ok(key) => set.keys.push(key),
            Err(why) => set.skipped.push(format!("PEM block {}: {why}", index + 1)),
        }
    }
    Ok(set)
}

fn parse_pem(block: &str) -> Option<DecodingKey> {
    let pem = block.as_bytes();
    DecodingKey::from_rsa_pem(pem)
        .or_else(|_| DecodingKey::from_ec_pem(pem))
        .or_else(|_| DecodingKey::from_ed_pem(pem))
        .ok()
}

/// The error for a source whose keys were all skipped, for these faults.
pub(super) fn no_usable_key(name: &str, skipped: &[String]) -> KeyError {
    let faults: String = skipped.iter().map(|fault| format!("; {fault}")).collect();
    let why = format!("it has no usable key{faults}. Give the issuer's public signing keys");
    KeyError::Source { name: name.to_owned(), why }
}

/// The result of reading a file or a response.
pub(super) struct KeySet {
    pub(super) keys: Vec<Key>,
    /// The id or position, and the fault, of each key that was left out.
    pub(super) skipped: Vec<String>,
}

impl KeySet {
    /// Reads a JSON Web Key Set. It may have no usable key.
    pub(super) fn parse(json: &[u8]) -> Result<Self, String> {
        let (json, encoding, is_malformed) = UTF_8.decode(json);
        if is_malformed {
            return Err(format!("it is not text in {}: give a JSON Web Key Set in UTF-8", encoding.name()));
        }
        let document: Value = serde_json::from_str(&json)
            .map_err(|error| format!("it is not JSON ({error}): give a JSON Web Key Set"))?;
        let Some(entries) = document["keys"].as_array() else {
            return Err(match document["jwks_uri"].as_str() {
                Some(url) => format!("it is an OpenID configuration: give its `jwks_uri`, {}", quoted(url)),
                None => "it has no list `keys`: give a JSON Web Key Set".to_owned(),
            });
        };
        if entries.len() > MAX_SET_KEYS {
            return Err(format!("it has {} keys: publish at most {MAX_SET_KEYS}", entries.len()));
        }
        let mut set = Self { keys: Vec::new(), skipped: Vec::new() };
        for entry in entries {
            match Jwk::deserialize(entry).map_err(|_| "it is malformed".to_owned()).and_then(Jwk::into_key) {
                Ok(key) => set.keys.push(key),
                Err(why) => set.skipped.push(format!("key {}: {why}", quoted(entry["kid"].as_str().unwrap_or("")))),
            }
        }
        Ok(set)
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Jwk {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
    key_ops: Option<Vec<String>>,
    crv: Option<String>,
    n: Option<String>,
    e: Option<String>,
    x: Option<String>,
    y: Option<String>,
    d: Option<String>,
}

/// Also accepts padding and the standard alphabet, which some issuers use.
fn component(name: &str, text: Option<&str>) -> Result<Vec<u8>, String> {
    let text = text.unwrap_or_default().trim_end_matches('=').replace('+', "-").replace('/', "_");
    let bytes = URL_SAFE_NO_PAD.decode(text).ok().filter(|bytes| !bytes.is_empty());
    bytes.ok_or_else(|| format!("its `{name}` is missing or not base64url"))
}

impl Jwk {
    fn into_key(self) -> Result<Key, String> {
        let may_verify = self.key_ops.as_ref().is_none_or(|operations| operations.iter().any(|op| op == "verify"));
        if !may_verify || self.usage.as_ref().is_some_and(|usage| usage != "sig") {
            return Err("it is not for signatures".to_owned());
        }
        if self.d.is_some() {
            return Err("it is a private key, so anyone who has read the set could sign with it".to_owned());
        }
        let mut key = Key::new(self.decoding_key()?)?;
        if let Some(name) = &self.alg {
            let algorithm = token::algorithm(name).filter(|algorithm| key.allows(*algorithm));
            let unsupported = || format!("the algorithm {} is not supported for its type", quoted(name));
            key.algorithm = Some(algorithm.ok_or_else(unsupported)?);
        }
        key.id = self.kid;
        Ok(key)
    }

    fn decoding_key(&self) -> Result<DecodingKey, String> {
        match (self.kty.as_str(), self.crv.as_deref().unwrap_or_default()) {
            ("RSA", _) => {
                let mut modulus = component("n", self.n.as_deref())?;
                modulus.drain(..modulus.iter().take_while(|byte| **byte == 0).count());
                if !RSA_MODULUS_BYTES.contains(&modulus.len()) {
                    return Err(format!("it has {} bits, and RSA needs 2048 to 8192", 8 * modulus.len()));
                }
                Ok(DecodingKey::from_rsa_raw_components(&modulus, &component("e", self.e.as_deref())?))
            }
            ("EC", curve @ ("P-256" | "P-384")) => {
                let width: usize = if curve == "P-256" { 32 } else { 48 };
                // An uncompressed point (SEC 1). Some issuers drop the leading zeros of a coordinate.
                let mut point = vec![4];
                for coordinate in [component("x", self.x.as_deref())?, component("y", self.y.as_deref())?] {
                    point.resize(point.len() + width.saturating_sub(coordinate.len()), 0);
                    point.extend(coordinate);
                }
                Ok(DecodingKey::from_ec_der(&point))
            }
            ("OKP", "Ed25519") => Ok(DecodingKey::from_ed_der(&component("x", self.x.as_deref())?)),
            ("EC" | "OKP", curve) => Err(format!("the curve {} is not supported", quoted(curve))),
            ("oct", _) => Err("it is a secret, which only --key takes".to_owned()),
            (other, _) => Err(format!("the type {} is not supported", quoted(other))),
        }
    }
}
