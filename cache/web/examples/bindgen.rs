//! Makes the module that pages load, and its JavaScript side, from what the compiler made: `bindgen MODULE FOLDER`.
//!
//! It does what the command `wasm-bindgen --target web` does, in the version that `Cargo.lock` names.

use std::error::Error;

use wasm_bindgen_cli_support::Bindgen;

fn main() -> Result<(), Box<dyn Error>> {
    let mut words = std::env::args_os().skip(1);
    let (module, folder) = words.next().zip(words.next()).ok_or("usage: bindgen MODULE FOLDER")?;
    let mut bindgen = Bindgen::new();
    bindgen.input_path(module).out_name("core").web(true)?.typescript(true);
    bindgen.omit_default_module_path(true).remove_name_section(true).remove_producers_section(true);
    Ok(bindgen.generate(folder)?)
}
