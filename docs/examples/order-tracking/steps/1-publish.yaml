# Anyone can connect, and gets what is published.
apis:
  orders:
    stages:
      prod: { clients: [plain] }
