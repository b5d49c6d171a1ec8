//! Blocks and CAR files, for the CLI.

use std::io::Read;

use ureq::Body;
use ureq::http::{Method, Response};

use crate::api::internal::{CarExport, CarImported, DagVersion};
use crate::{ClientError, Database, encode, read_body, read_json};

#[doc(hidden)]
impl Database {
    pub fn block(&self, cid: &str) -> Result<Vec<u8>, ClientError> {
        let url = self.url(&format!("/blocks/{}", encode(cid)));
        read_body(self.client().send(Method::GET, &url, "", &[])?, true)
    }

    pub fn dag_version(&self) -> Result<DagVersion, ClientError> {
        self.client().get_json(&self.url("/version"))
    }

    pub fn export_car(&self, since: Option<String>) -> Result<Response<Body>, ClientError> {
        let body = serde_json::to_vec(&CarExport { since }).map_err(ClientError::bad_input)?;
        ClientError::check_body(&body)?;
        self.client().post_read(&self.url("/export-car"), &body)
    }

    pub fn import_car(&self, file: &mut dyn Read) -> Result<CarImported, ClientError> {
        let url = self.url("/import-car");
        let kind = "application/octet-stream";
        read_json(self.client().upload(&url, kind, file)?, false)
    }
}
