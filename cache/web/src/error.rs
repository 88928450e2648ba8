//! The core's errors as the one class that JavaScript throws, each with its code.

use flexlog_cache_core::Stop;
use flexlog_cache_core::client::LoadError;
use wasm_bindgen::prelude::wasm_bindgen;

#[wasm_bindgen(raw_module = "../js/error.js")]
extern "C" {
    #[wasm_bindgen(typescript_type = "import('../js/error.js').CacheError")]
    pub type CacheError;

    #[wasm_bindgen(constructor)]
    pub fn new(code: &str, message: &str) -> CacheError;
}

impl From<Stop> for CacheError {
    fn from(stop: Stop) -> Self {
        let code = match stop {
            Stop::Miss => "miss",
            Stop::Offline(_) => "offline",
            Stop::Denied(_) => "denied",
            Stop::Full => "full",
            Stop::TooLarge(_) => "too-large",
            Stop::Own(_) => "procedure",
            Stop::Refused(_) => "refused",
            Stop::Closed => "closed",
            _ => "invalid",
        };
        Self::new(code, &stop.to_string())
    }
}

impl From<LoadError> for CacheError {
    fn from(error: LoadError) -> Self {
        Self::new(if matches!(error, LoadError::Newer(_)) { "newer" } else { "damaged" }, &error.to_string())
    }
}
