"""The page that shows the keys in a browser, with their past. It calls etcd's JSON API for whoever is signed
in, or has a certificate, and so can do no more than they."""

from collections.abc import Mapping

from proxyd.pages.responses import html_page, json_page
from proxyd.proxy import Proxy
from raftd.shared.process.monitoring import Page


class KeysPage:
    """With `may_change` the page offers changes also while authentication is off."""

    def __init__(self, proxy: Proxy, *, may_change: bool) -> None:
        self._proxy = proxy
        self._may_change = may_change

    def pages(self) -> Mapping[str, Page]:
        """Return the page and its JSON by their paths."""
        return {"/keys": html_page("keys_page.html"), "/keys.json": json_page(self.rights)}

    async def rights(self) -> dict[str, bool]:
        """Return what the page may offer: changes, and to sign in."""
        has_users = self._proxy.table.has_users
        return {"may_change": self._may_change or has_users, "has_users": has_users}
