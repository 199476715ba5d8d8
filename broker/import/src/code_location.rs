//! Finds the code of an imported Lambda function, so that `posthorn dev` can run it on this
//! machine. If the code must be built first, says how.

use std::path::{Path, PathBuf};

use crate::gaps::gap_reason;
use crate::lambda::ImportedFunction;
use crate::shell::{quoted, shortened};

/// The version of AWS's runtime interface client for Java that `posthorn dev` looks for.
pub const JAVA_CLIENT_VERSION: &str = "2.10.1";
/// The executable of Lambda's `provided` runtimes.
const BOOTSTRAP: &str = "bootstrap";
/// The advice for a function whose code was not found.
const CODE_PARAMETER_ADVICE: &str =
    "add --parameter 'FUNCTION.Code=FOLDER', or '*.Code=FOLDER' for all";
/// The advice for a function that `posthorn dev` cannot start by itself.
const OTHER_RUNTIME_ADVICE: &str = "Add a --function with an executable that starts the language's \
    runtime client, or use --lambda-endpoint: see \"Functions in other languages\" in the guide \
    \"Moving from API Gateway\"";
/// The first version of Lambda's runtime for Node.js that has no callbacks.
const NODE_WITHOUT_CALLBACKS: u32 = 24;

/// The place of a function's code, and what else `posthorn dev` needs to run it.
#[derive(Default)]
pub(super) struct CodeLocation {
    /// The folder or the archive with the code. It becomes `FOLDER` in
    /// `posthorn dev --function NAME=FOLDER:HANDLER`.
    pub(super) folder: PathBuf,
    /// `HANDLER` in that option.
    pub(super) handler: String,
    /// Variables that the runtime needs, as `KEY=VALUE`.
    pub(super) variables: Vec<String>,
    /// The steps that the user must take before the function can run.
    pub(super) steps: Vec<String>,
}

/// The search for one function's code.
struct CodeSearch<'a> {
    function: &'a ImportedFunction,
    /// The folders and archives that may have the code, with the most likely first.
    places: Vec<PathBuf>,
    /// Tells whether a path exists, since this crate does no I/O.
    exists: &'a dyn Fn(&Path) -> bool,
}

/// The command that installs AWS's runtime interface client for Java.
pub fn java_client_command() -> String {
    let client = "com.amazonaws:aws-lambda-java-runtime-interface-client";
    format!("mvn dependency:get -Dartifact={client}:{JAVA_CLIENT_VERSION}")
}

/// Finds a function's code. The error says why the function cannot run, and what to do.
pub(super) fn locate(
    function: &ImportedFunction,
    exists: &dyn Fn(&Path) -> bool,
) -> Result<CodeLocation, String> {
    let ImportedFunction { handler, runtime, .. } = function;
    if function.is_image {
        return Err(format!("it is a container image. {OTHER_RUNTIME_ADVICE}"));
    }
    // The handler or the runtime may be a *gap*: a value that only the deployed stack knows.
    if let Some(why) = gap_reason(&format!("{handler}{runtime}").into()) {
        return Err(why.to_owned());
    }

    let places = match &function.chosen_place {
        Some(place) => vec![place.use_value().into()],
        None if function.is_inline => Vec::new(),
        None => function.places.clone(),
    };
    let search = CodeSearch { function, places, exists };

    // A script's handler is `module.function`.
    let module = handler.rsplit_once('.').map_or("", |(module, _)| module);
    if let Some(version) = runtime.strip_prefix("nodejs") {
        let mut location = search.script(module, &[".js", ".mjs", ".cjs", "/index.js"])?;
        // Without this variable of Lambda's, `posthorn dev` follows the current runtime.
        let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());
        if major.is_some_and(|major| major < NODE_WITHOUT_CALLBACKS) {
            location.variables.push(format!("AWS_EXECUTION_ENV=AWS_Lambda_{runtime}"));
        }
        Ok(location)
    } else if runtime.starts_with("python") {
        search.script(&module.trim_start_matches("./").replace('.', "/"), &[".py", "/__init__.py"])
    } else if runtime.starts_with("java") {
        search.java()
    } else if runtime == "go1.x" {
        search.executable(handler)
    } else if runtime.starts_with("provided") {
        search.executable(BOOTSTRAP)
    } else {
        let what = if runtime.is_empty() { "a function that names none" } else { runtime };
        Err(format!("`posthorn dev` has no runtime for {what}. {OTHER_RUNTIME_ADVICE}"))
    }
}

fn is_archive(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "zip" || extension == "jar")
}

impl CodeSearch<'_> {
    /// Finds the code of a Node.js or Python function. `module` is the path of the handler's file,
    /// without its ending.
    fn script(&self, module: &str, endings: &[&str]) -> Result<CodeLocation, String> {
        let with_endings = |endings: &[&str]| -> Vec<String> {
            endings.iter().map(|ending| format!("{module}{ending}")).collect()
        };
        if let Some(place) = self.find(&with_endings(endings)) {
            return Ok(self.location(place));
        }

        let remedy = if self.find(&with_endings(&[".ts", ".mts", ".cts"])).is_some() {
            "it is written in TypeScript. Compile or bundle it as for a deployment"
        } else if self.function.is_inline {
            "its code is inside the template. Save it as the handler's file"
        } else {
            "the handler's file was not found. Find or build it"
        };
        Err(format!("{remedy}, and {CODE_PARAMETER_ADVICE}. FOLDER may also be a .zip file"))
    }

    /// Finds the executable of a Go function or a custom runtime, or says how to build it.
    fn executable(&self, name: &str) -> Result<CodeLocation, String> {
        let mut location = match self.find(&[name.to_owned()]) {
            Some(place) => self.location(place),
            None => {
                let place = self.stated_place()?;
                CodeLocation { steps: vec![self.build_step(place, name)], ..self.location(place) }
            }
        };
        location.handler = name.to_owned();
        // A custom runtime may choose the function by the configured handler, which Lambda passes
        // in `_HANDLER`.
        let configured = &self.function.handler;
        if !configured.is_empty() && configured != name {
            location.variables.push(format!("_HANDLER={configured}"));
        }
        Ok(location)
    }

    /// Returns the instruction to build an executable that does not exist yet.
    fn build_step(&self, place: &Path, executable: &str) -> String {
        if is_archive(place) {
            return format!(
                "build {} for this machine first, or {CODE_PARAMETER_ADVICE}",
                shortened(place)
            );
        }
        if (self.exists)(&place.join("main.go")) && !executable.contains('/') {
            let folder = quoted(&shortened(place));
            return format!("build it first: go build -C {folder} -o {}", quoted(executable));
        }
        let file = quoted(&shortened(&place.join(executable)));
        format!(
            "build {file} for this machine first, with the project's own build or a command such \
             as: go build -o {file} ./PACKAGE"
        )
    }

    /// Finds the classes of a Java function, or says how to build them.
    fn java(&self) -> Result<CodeLocation, String> {
        let handler = &self.function.handler;
        let class = handler.split_once("::").map_or(&**handler, |(class, _)| class);
        let mut location = match self.find(&[format!("{}.class", class.replace('.', "/"))]) {
            Some(place) => self.location(place),
            None => self.unbuilt_java()?,
        };
        location.steps.push(format!(
            "Lambda includes AWS's runtime client for Java, but here you must install it once: {}",
            java_client_command()
        ));
        Ok(location)
    }

    /// Returns where a Java function will be once it is built, with the step that builds it.
    fn unbuilt_java(&self) -> Result<CodeLocation, String> {
        let place = self.stated_place()?;
        if is_archive(place) {
            let step = format!("build {} first, or {CODE_PARAMETER_ADVICE}", shortened(place));
            return Ok(CodeLocation { steps: vec![step], ..self.location(place) });
        }

        let project = place.join("pom.xml");
        if !(self.exists)(&project) {
            return Err(format!(
                "{} has no compiled handler. Run `sam build`, and import \
                 .aws-sam/build/template.yaml. Or build a .jar or .zip file with all dependencies, \
                 and {CODE_PARAMETER_ADVICE}",
                shortened(place)
            ));
        }

        let mut location = self.location(&place.join("target/classes"));
        let libraries = shortened(&place.join("target/dependency/*"));
        location.variables.push(format!("CLASSPATH={libraries}"));
        location.steps.push(format!(
            "build it first: mvn -f {} compile dependency:copy-dependencies -DincludeScope=runtime",
            quoted(&shortened(&project))
        ));
        Ok(location)
    }

    /// Returns the first place that is an existing archive, or a folder with one of these files.
    fn find(&self, files: &[String]) -> Option<&Path> {
        let has_code = |place: &&Path| {
            let is_built_archive = is_archive(place) && (self.exists)(place);
            is_built_archive || files.iter().any(|file| (self.exists)(&place.join(file)))
        };
        self.places.iter().map(PathBuf::as_path).find(has_code)
    }

    /// Returns the place at which a build will put the code.
    fn stated_place(&self) -> Result<&Path, String> {
        let place = self.places.first().map(PathBuf::as_path);
        place.ok_or_else(|| {
            format!("the files do not say where its code is: {CODE_PARAMETER_ADVICE}")
        })
    }

    fn location(&self, place: &Path) -> CodeLocation {
        let handler = self.function.handler.clone();
        CodeLocation { folder: place.to_owned(), handler, ..CodeLocation::default() }
    }
}
