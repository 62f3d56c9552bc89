"""The web page for browsing keys and their history. It calls etcd's JSON API with the visitor's token or
certificate, so it has only their permissions."""

import math
from collections.abc import Mapping

from proxyd.pages.responses import html_page, json_page, redirect
from proxyd.proxy import Proxy
from proxyd.routing.first_news import until_users_known
from raftd.serving.process.monitoring import Page


class KeysPage:
    """Serves the key browser. `may_change` allows edits even while authentication is disabled."""

    def __init__(self, proxy: Proxy, *, may_change: bool) -> None:
        self._proxy = proxy
        self._may_change = may_change

    def pages(self) -> Mapping[str, Page]:
        """Return the page and its JSON by their paths."""
        return {
            "/keys": html_page("keys_page.html"),
            "/keys/": redirect("../keys"),
            "/keys.json": json_page(self.permissions),
        }

    async def permissions(self) -> dict[str, bool]:
        """Return whether the page should offer changes and logging in. Raises Status."""
        await until_users_known(self._proxy.table, math.inf)
        has_users = self._proxy.table.has_users
        return {"may_change": self._may_change or has_users, "has_users": has_users}
