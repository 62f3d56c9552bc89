"""What the fast start tells the full client when it gets no answer."""


class Unanswered(Exception):
    """A write may have been sent as the first command of `session`, but no result arrived. If `session` is 0,
    nothing was sent, because connecting or signing in has timed out."""

    def __init__(self, session: int = 0) -> None:
        super().__init__(session)
        self.session = session
