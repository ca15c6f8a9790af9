//! Generates Rust types and reflection descriptors from the files in `crates/envoy/proto`.
//!
//! The output is checked in, so that building Tidegate does not compile a protobuf compiler. It goes to
//! `crates/envoy/src/generated`, or to the directory given as the only argument.

use std::{
    env,
    error::Error,
    fs,
    path::{Path, PathBuf},
};

use prost::Message as _;
use prost_types::{DescriptorProto, field_descriptor_proto::Type};

/// String fields that Envoy's downstream clients control.
const FROM_CLIENTS: [&str; 2] = ["value", "path"];

fn main() -> Result<(), Box<dyn Error>> {
    let envoy = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").canonicalize()?;
    let proto = envoy.join("proto");
    let out = env::args_os().nth(1).map_or_else(|| envoy.join("src/generated"), PathBuf::from);
    fs::create_dir_all(&out)?;
    let generate = |files| prost_build::Config::new().out_dir(&out).compile_fds(files);

    let mut files = protox::compile(["authorization.proto", "rate_limit.proto"], [&proto])?;
    fs::write(out.join("descriptors.bin"), files.encode_to_vec())?;
    files.file.iter_mut().flat_map(|file| &mut file.message_type).for_each(accept_any_bytes);
    generate(files)?;

    // A node is only a client of xDS, so reflection does not list it.
    Ok(generate(protox::compile(["xds.proto"], [&proto])?)?)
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
