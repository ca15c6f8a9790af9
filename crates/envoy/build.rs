//! Generates Rust types and reflection descriptors from the files in `proto`.

use std::{env, error::Error, fs, path::Path};

use prost::Message as _;
use prost_types::{DescriptorProto, field_descriptor_proto::Type};

/// String fields that Envoy's downstream clients control.
const FROM_CLIENTS: [&str; 2] = ["value", "path"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let mut files = protox::compile(["authorization.proto", "rate_limit.proto"], ["proto"])?;
    fs::write(Path::new(&env::var("OUT_DIR")?).join("descriptors.bin"), files.encode_to_vec())?;
    files.file.iter_mut().flat_map(|file| &mut file.message_type).for_each(accept_any_bytes);
    prost_build::compile_fds(files)?;
    // A node is only a client of xDS, so reflection does not list it.
    Ok(prost_build::compile_fds(protox::compile(["xds.proto"], ["proto"])?)?)
}

/// Decodes client-controlled strings as bytes. Invalid UTF-8 would otherwise fail the call, and Envoy would fail open.
fn accept_any_bytes(message: &mut DescriptorProto) {
    for field in &mut message.field {
        if field.r#type() == Type::String && FROM_CLIENTS.contains(&field.name()) {
            field.set_type(Type::Bytes);
        }
    }
    message.nested_type.iter_mut().for_each(accept_any_bytes);
}
