//! The check that a command makes before it sends a module. It is quick, since it leaves compiling the function bodies
//! to the primary.

use flexlog_edge::limits::MODULE_BYTES;

use super::compiler::{Compiler, CompilerArgs};
use super::engine::{BUILD_ADVICE, EDGE_STACK_BYTES, Engine, EngineConfig};

const HEADER: &[u8] = b"\0asm\x01\0\0\0";
const CODE_SECTION: u8 = 10;
/// A function body with its length: no locals, `unreachable`, `end`.
const EMPTY_BODY: [u8; 4] = [3, 0, 0x00, 0x0b];

/// The error of [`check`] for a module above the limit.
pub(crate) fn too_large() -> String {
    format!("has more than {MODULE_BYTES} bytes: {BUILD_ADVICE}, and with `strip = true`")
}

/// Returns the names of a module's functions. The error continues a sentence that begins with "the module".
pub(crate) async fn check(module: &[u8], allow_pause: bool) -> Result<Vec<String>, String> {
    if module.len() > MODULE_BYTES {
        return Err(too_large());
    }
    if !module.starts_with(HEADER) {
        return Err(format!("is not a core WebAssembly module: {BUILD_ADVICE}"));
    }
    let config = EngineConfig { pooled_runs: 1, may_overflow: false, stack_bytes: EDGE_STACK_BYTES, allow_pause };
    let engine = Engine::new(&config, Compiler::new(&CompilerArgs::default()));
    let engine = engine.map_err(|error| format!("cannot be checked: {error}"))?;
    engine.validate(module)?;
    let outline = without_bodies(module).ok_or_else(|| format!("is damaged: {BUILD_ADVICE}"))?;
    Ok(engine.compile(outline).await?.functions().to_vec())
}

/// Copies a valid module, and empties every function. Lengths and counts are in LEB128, as postcard's integers are.
fn without_bodies(module: &[u8]) -> Option<Vec<u8>> {
    let mut outline = HEADER.to_vec();
    let mut rest = module.strip_prefix(HEADER)?;
    while !rest.is_empty() {
        let (id, mut content): (u8, &[u8]);
        ((id, content), rest) = postcard::take_from_bytes(rest).ok()?;
        let bodies;
        if id == CODE_SECTION {
            let (count, _) = postcard::take_from_bytes::<u32>(content).ok()?;
            bodies = postcard::to_vec(&vec![EMPTY_BODY; count as usize]).ok()?;
            content = &bodies;
        }
        postcard::to_extend(&(id, content.len()), &mut outline).ok()?;
        outline.extend_from_slice(content);
    }
    Some(outline)
}
