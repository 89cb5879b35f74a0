//! etcd's Auth service: users, roles and tokens.
//!
//! Passwords are hashed on the node that receives them and never leave it. Apply decides whether a
//! change is valid and permitted.

use bytes::Bytes;
use rpc::CommonName;
use store_api::authpb;
use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::auth_server::Auth;
use store_api::verdict::Proposed;
use store_mvcc::{AuthOp, Caller, Command, Image, KeyRange, TokenKey};
use store_raft::convert::{permission_from_pb, permission_to_pb};
use tonic::{Request, Response, Status};

use crate::auth::guard::caller_of;
use crate::auth::lockout::ROOT;
use crate::auth::passwords::Passwords;
use crate::auth::tokens::{Tokens, now_ms};
use crate::limits::Limits;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::response::{CommandResponse, auth_error, unexpected_response};
use crate::write::Writer;

#[derive(Clone)]
pub(crate) struct AuthService {
    writer: Writer,
    reader: Reader,
    headers: HeaderBuilder,
    passwords: Passwords,
    limits: Limits,
}

/// The caller and deadline of a request.
struct CallContext {
    caller: Caller,
    /// The Common Name of the client certificate, even if a token identifies the caller.
    common_name: Option<CommonName>,
    leader_deadline: LeaderDeadline,
}

impl AuthService {
    pub(crate) fn new(
        writer: Writer,
        reader: Reader,
        headers: HeaderBuilder,
        passwords: Passwords,
        limits: &Limits,
    ) -> Self {
        Self {
            writer,
            reader,
            headers,
            passwords,
            limits: limits.clone(),
        }
    }

    fn split_request<T>(&self, request: Request<T>) -> (T, CallContext) {
        let call = CallContext {
            leader_deadline: LeaderDeadline::of(request.metadata(), &self.limits),
            caller: caller_of(&request),
            common_name: request.extensions().get().cloned(),
        };
        (request.into_inner(), call)
    }

    /// Commits a change and returns the response header.
    async fn change(
        &self,
        call: &CallContext,
        op: AuthOp,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        if crate::auth::lockout::is_possible(&op) {
            let image = self.reader.linearizable(call.leader_deadline).await;
            let image = image.map_err(|status| Proposed::No.mark(status))?;
            let common_name = call.common_name.as_ref().map(|name| &*name.0);
            crate::auth::lockout::check(image.auth(), &op, common_name)?;
        }
        let command = Command::Auth(op);
        let outcome = self
            .writer
            .submit(&call.caller, command, call.leader_deadline);
        let outcome = outcome.await?;
        match outcome.response {
            CommandResponse::Auth => Ok(Some(self.headers.at(outcome.revision))),
            _ => Err(unexpected_response()),
        }
    }

    /// Users and roles are always read linearizably.
    async fn read(
        &self,
        call: &CallContext,
    ) -> Result<(Image, Option<pb::ResponseHeader>), Status> {
        let image = self.reader.linearizable(call.leader_deadline).await?;
        let header = Some(self.headers.at(image.revision()));
        Ok((image, header))
    }
}

fn no_permission() -> Status {
    Proposed::No.mark(errors::permission_not_given())
}

impl Auth for AuthService {
    async fn auth_enable(
        &self,
        request: Request<pb::AuthEnableRequest>,
    ) -> Result<Response<pb::AuthEnableResponse>, Status> {
        let (_, call) = self.split_request(request);
        let key = TokenKey(rand::random());
        let header = self.change(&call, AuthOp::Enable { key }).await?;
        Ok(Response::new(pb::AuthEnableResponse { header }))
    }

    async fn auth_disable(
        &self,
        request: Request<pb::AuthDisableRequest>,
    ) -> Result<Response<pb::AuthDisableResponse>, Status> {
        let (_, call) = self.split_request(request);
        let header = self.change(&call, AuthOp::Disable).await?;
        Ok(Response::new(pb::AuthDisableResponse { header }))
    }

    async fn auth_status(
        &self,
        request: Request<pb::AuthStatusRequest>,
    ) -> Result<Response<pb::AuthStatusResponse>, Status> {
        let (_, call) = self.split_request(request);
        let (image, header) = self.read(&call).await?;
        let auth = image.auth();
        auth.check_user(&call.caller).map_err(auth_error)?;
        Ok(Response::new(pb::AuthStatusResponse {
            header,
            enabled: auth.is_enabled(),
            auth_revision: auth.revision(),
        }))
    }

    async fn authenticate(
        &self,
        request: Request<pb::AuthenticateRequest>,
    ) -> Result<Response<pb::AuthenticateResponse>, Status> {
        let (request, call) = self.split_request(request);
        let pb::AuthenticateRequest { name, password } = request;
        let (image, header) = self.read(&call).await?;
        let auth = image.auth().clone();
        let key = auth.token_key().ok_or_else(errors::auth_not_enabled)?;
        let hash = auth.user(&name).and_then(|user| user.password_hash.clone());
        // The queue is long, so a waiting login keeps neither an image nor a name of any size.
        drop(image);
        let is_known = hash.is_some();
        let matches = self.passwords.verify(&name, password, hash);
        let name = is_known.then_some(name);
        let (true, Some(name)) = (matches.await?, name) else {
            return Err(errors::auth_failed());
        };
        // The token carries the auth revision at which the password was checked, so a password
        // change in the meantime invalidates it.
        let token = Tokens::issue(key, &name, auth.revision(), now_ms());
        Ok(Response::new(pb::AuthenticateResponse { header, token }))
    }

    async fn user_add(
        &self,
        request: Request<pb::AuthUserAddRequest>,
    ) -> Result<Response<pb::AuthUserAddResponse>, Status> {
        let (request, call) = self.split_request(request);
        let name = request.name;
        if name.is_empty() {
            return Err(Proposed::No.mark(errors::user_empty()));
        }
        let no_password = request.options.is_some_and(|options| options.no_password);
        let hash = match no_password {
            true => None,
            false => Some(self.passwords.hash(request.password).await?),
        };
        let header = self.change(&call, AuthOp::AddUser { name, hash }).await?;
        Ok(Response::new(pb::AuthUserAddResponse { header }))
    }

    async fn user_get(
        &self,
        request: Request<pb::AuthUserGetRequest>,
    ) -> Result<Response<pb::AuthUserGetResponse>, Status> {
        let (request, call) = self.split_request(request);
        let (image, header) = self.read(&call).await?;
        let auth = image.auth();
        let authorized = auth.check_see_user(&call.caller, &request.name);
        authorized.map_err(auth_error)?;
        let user = auth.user(&request.name);
        let user = user.ok_or_else(errors::user_not_found)?;
        let roles = user.roles.iter().cloned().collect();
        Ok(Response::new(pb::AuthUserGetResponse { header, roles }))
    }

    async fn user_list(
        &self,
        request: Request<pb::AuthUserListRequest>,
    ) -> Result<Response<pb::AuthUserListResponse>, Status> {
        let (_, call) = self.split_request(request);
        let (image, header) = self.read(&call).await?;
        let auth = image.auth();
        auth.check_root(&call.caller).map_err(auth_error)?;
        let users = auth.users().map(|(name, _)| name.to_owned()).collect();
        Ok(Response::new(pb::AuthUserListResponse { header, users }))
    }

    async fn user_delete(
        &self,
        request: Request<pb::AuthUserDeleteRequest>,
    ) -> Result<Response<pb::AuthUserDeleteResponse>, Status> {
        let (request, call) = self.split_request(request);
        let name = request.name;
        let header = self.change(&call, AuthOp::DeleteUser { name }).await?;
        Ok(Response::new(pb::AuthUserDeleteResponse { header }))
    }

    async fn user_change_password(
        &self,
        request: Request<pb::AuthUserChangePasswordRequest>,
    ) -> Result<Response<pb::AuthUserChangePasswordResponse>, Status> {
        let (request, call) = self.split_request(request);
        let hash = self.passwords.hash(request.password).await?;
        let name = request.name;
        let op = AuthOp::ChangePassword { name, hash };
        let header = self.change(&call, op).await?;
        Ok(Response::new(pb::AuthUserChangePasswordResponse { header }))
    }

    async fn user_grant_role(
        &self,
        request: Request<pb::AuthUserGrantRoleRequest>,
    ) -> Result<Response<pb::AuthUserGrantRoleResponse>, Status> {
        let (request, call) = self.split_request(request);
        let pb::AuthUserGrantRoleRequest { user, role } = request;
        let header = self.change(&call, AuthOp::GrantRole { user, role }).await?;
        Ok(Response::new(pb::AuthUserGrantRoleResponse { header }))
    }

    async fn user_revoke_role(
        &self,
        request: Request<pb::AuthUserRevokeRoleRequest>,
    ) -> Result<Response<pb::AuthUserRevokeRoleResponse>, Status> {
        let (request, call) = self.split_request(request);
        let pb::AuthUserRevokeRoleRequest { name: user, role } = request;
        let op = AuthOp::RevokeRole { user, role };
        let header = self.change(&call, op).await?;
        Ok(Response::new(pb::AuthUserRevokeRoleResponse { header }))
    }

    async fn role_add(
        &self,
        request: Request<pb::AuthRoleAddRequest>,
    ) -> Result<Response<pb::AuthRoleAddResponse>, Status> {
        let (request, call) = self.split_request(request);
        let name = request.name;
        let header = self.change(&call, AuthOp::AddRole { name }).await?;
        Ok(Response::new(pb::AuthRoleAddResponse { header }))
    }

    async fn role_get(
        &self,
        request: Request<pb::AuthRoleGetRequest>,
    ) -> Result<Response<pb::AuthRoleGetResponse>, Status> {
        let (request, call) = self.split_request(request);
        let (image, header) = self.read(&call).await?;
        let auth = image.auth();
        let authorized = auth.check_see_role(&call.caller, &request.role);
        authorized.map_err(auth_error)?;
        let role = auth.role(&request.role);
        let role = role.ok_or_else(errors::role_not_found)?;
        let perm = match request.role.as_str() {
            ROOT => vec![root_permission()],
            _ => role.permissions().iter().map(permission_to_pb).collect(),
        };
        Ok(Response::new(pb::AuthRoleGetResponse { header, perm }))
    }

    async fn role_list(
        &self,
        request: Request<pb::AuthRoleListRequest>,
    ) -> Result<Response<pb::AuthRoleListResponse>, Status> {
        let (_, call) = self.split_request(request);
        let (image, header) = self.read(&call).await?;
        let auth = image.auth();
        auth.check_root(&call.caller).map_err(auth_error)?;
        let roles = auth.roles().map(|(name, _)| name.to_owned()).collect();
        Ok(Response::new(pb::AuthRoleListResponse { header, roles }))
    }

    async fn role_delete(
        &self,
        request: Request<pb::AuthRoleDeleteRequest>,
    ) -> Result<Response<pb::AuthRoleDeleteResponse>, Status> {
        let (request, call) = self.split_request(request);
        let name = request.role;
        let header = self.change(&call, AuthOp::DeleteRole { name }).await?;
        Ok(Response::new(pb::AuthRoleDeleteResponse { header }))
    }

    async fn role_grant_permission(
        &self,
        request: Request<pb::AuthRoleGrantPermissionRequest>,
    ) -> Result<Response<pb::AuthRoleGrantPermissionResponse>, Status> {
        let (request, call) = self.split_request(request);
        let permission = request.perm.ok_or_else(no_permission)?;
        let permission = permission_from_pb(permission).map_err(|_| no_permission())?;
        let role = request.name;
        let op = AuthOp::GrantPermission { role, permission };
        let header = self.change(&call, op).await?;
        Ok(Response::new(pb::AuthRoleGrantPermissionResponse {
            header,
        }))
    }

    async fn role_revoke_permission(
        &self,
        request: Request<pb::AuthRoleRevokePermissionRequest>,
    ) -> Result<Response<pb::AuthRoleRevokePermissionResponse>, Status> {
        let (request, call) = self.split_request(request);
        let pb::AuthRoleRevokePermissionRequest {
            role,
            key,
            range_end,
        } = request;
        let range = KeyRange::from_etcd(key, range_end);
        let op = AuthOp::RevokePermission { role, range };
        let header = self.change(&call, op).await?;
        Ok(Response::new(pb::AuthRoleRevokePermissionResponse {
            header,
        }))
    }
}

/// The permission that etcd reports for the role root.
fn root_permission() -> authpb::Permission {
    authpb::Permission {
        perm_type: authpb::permission::Type::Readwrite.into(),
        key: Bytes::new(),
        range_end: Bytes::from_static(b"\0"),
    }
}
