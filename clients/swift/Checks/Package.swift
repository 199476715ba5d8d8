// swift-tools-version: 6.0
// The tests and the conformance driver. They are a package of their own, so that applications do not get them.

import PackageDescription

let library = Target.Dependency.product(name: "Posthorn", package: "Posthorn")

let package = Package(
    name: "Checks",
    platforms: [.macOS(.v13)],
    dependencies: [.package(name: "Posthorn", path: "../../..")],
    targets: [
        .target(name: "TestSocket", dependencies: [library]),
        .executableTarget(name: "Driver", dependencies: [library, "TestSocket"]),
        .testTarget(name: "PosthornTests", dependencies: [library, "TestSocket"]),
    ]
)
