//! Lets calls of backends wait for the core's [`OwnerCheck`].

use futures_util::future::BoxFuture;
use posthorn_core::delivery::owner_check::{OwnerCheck, Step};
use posthorn_core::session::permit::Permit;

use crate::delivery::driver::Driver;
use crate::delivery::later;
use crate::integration::Gate;

impl Gate for OwnerCheck<Driver> {
    fn wait(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            loop {
                match self.permit() {
                    Permit::Granted => return true,
                    Permit::Lost => return false,
                    Permit::Pending => Gate::renew(self).await,
                    Permit::Paused => {
                        self.host().consensus.lease().wait_to_act(self.run()).await;
                    }
                }
            }
        })
    }

    fn before_write(&self) -> Step {
        OwnerCheck::before_write(self)
    }

    fn renew(&self) -> BoxFuture<'static, ()> {
        let check = self.clone();
        Box::pin(async move { _ = later(|then| check.renew(then)).await })
    }
}
