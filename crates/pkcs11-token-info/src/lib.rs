//! Reads a PKCS#11 token's information, ignoring the token's clock field.
//!
//! `cryptoki` fails the whole call if it cannot parse the token's time, as with openCryptoki 3.8. A login must not
//! proceed without the label and the PIN flags, so this crate makes the call itself.

use std::path::Path;
use std::ptr;

use cryptoki_sys::{CK_SLOT_ID, CK_TOKEN_INFO, CKF_CLOCK_ON_TOKEN, CKR_OK, Pkcs11};

/// Calls `C_GetTokenInfo` of a module that the process has already loaded and initialised. Returns `None` if the call
/// fails.
#[must_use]
pub fn read_token_info(module: &Path, slot: CK_SLOT_ID) -> Option<CK_TOKEN_INFO> {
    let (mut functions, mut token) = (ptr::null_mut(), CK_TOKEN_INFO::default());
    // SAFETY: the operator has named this file as a PKCS#11 module. It is already loaded, so no initialiser runs.
    let library = unsafe { Pkcs11::new(module) }.ok()?;
    // SAFETY: PKCS#11 defines this symbol's signature, and the pointer is valid for one write.
    if unsafe { library.C_GetFunctionList.as_ref().ok()?(&raw mut functions) } != CKR_OK {
        return None;
    }
    // SAFETY: the function list lives as long as `library`, and the pointer is valid for one write.
    let code = unsafe { functions.as_ref()?.C_GetTokenInfo?(slot, &raw mut token) };
    token.flags &= !CKF_CLOCK_ON_TOKEN;
    (code == CKR_OK).then_some(token)
}
