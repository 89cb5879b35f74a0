//! etcd's Auth API: users, roles, and enabling authentication.

use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::auth_client::AuthClient;

use crate::client::Client;
use crate::error::ClientError;

macro_rules! calls {
    ($($(#[$doc:meta])* $kind:ident $name:ident($request:ident) -> $response:ident;)*) => {
        impl Client {$(
            $(#[$doc])*
            /// See [`Client::read`] and [`Client::write`].
            pub async fn $name(
                &self,
                request: pb::$request,
            ) -> Result<pb::$response, ClientError> {
                self.$kind(|channel| {
                    let request = request.clone();
                    async move { Ok(AuthClient::new(channel).$name(request).await?.into_inner()) }
                })
                .await
            }
        )*}
    };
}

calls! {
    /// Enables authentication.
    write auth_enable(AuthEnableRequest) -> AuthEnableResponse;
    /// Disables authentication.
    write auth_disable(AuthDisableRequest) -> AuthDisableResponse;
    /// Returns whether authentication is enabled.
    read auth_status(AuthStatusRequest) -> AuthStatusResponse;
    /// Adds a user.
    write user_add(AuthUserAddRequest) -> AuthUserAddResponse;
    /// Returns the roles of a user.
    read user_get(AuthUserGetRequest) -> AuthUserGetResponse;
    /// Lists all users.
    read user_list(AuthUserListRequest) -> AuthUserListResponse;
    /// Removes a user.
    write user_delete(AuthUserDeleteRequest) -> AuthUserDeleteResponse;
    /// Sets a user's password.
    write user_change_password(AuthUserChangePasswordRequest) -> AuthUserChangePasswordResponse;
    /// Grants a role to a user.
    write user_grant_role(AuthUserGrantRoleRequest) -> AuthUserGrantRoleResponse;
    /// Revokes a role from a user.
    write user_revoke_role(AuthUserRevokeRoleRequest) -> AuthUserRevokeRoleResponse;
    /// Adds a role.
    write role_add(AuthRoleAddRequest) -> AuthRoleAddResponse;
    /// Returns the permissions of a role.
    read role_get(AuthRoleGetRequest) -> AuthRoleGetResponse;
    /// Lists all roles.
    read role_list(AuthRoleListRequest) -> AuthRoleListResponse;
    /// Removes a role.
    write role_delete(AuthRoleDeleteRequest) -> AuthRoleDeleteResponse;
    /// Grants a permission to a role.
    write role_grant_permission(AuthRoleGrantPermissionRequest) -> AuthRoleGrantPermissionResponse;
    /// Revokes a permission from a role.
    write role_revoke_permission(AuthRoleRevokePermissionRequest) -> AuthRoleRevokePermissionResponse;
}
