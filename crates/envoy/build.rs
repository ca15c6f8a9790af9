//! Makes Rust types, and descriptors for reflection, from the files in `proto`.

use std::{env, error::Error, fs, path::Path};

use prost::Message as _;
use prost_types::{DescriptorProto, field_descriptor_proto::Type};

/// Fields whose text a client of Envoy writes.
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

/// Reads the text of clients as bytes. Otherwise invalid UTF-8 would fail the call, and Envoy would let the request
/// pass.
fn accept_any_bytes(message: &mut DescriptorProto) {
    for field in &mut message.field {
        if field.r#type() == Type::String && FROM_CLIENTS.contains(&field.name()) {
            field.set_type(Type::Bytes);
        }
    }
    message.nested_type.iter_mut().for_each(accept_any_bytes);
}
